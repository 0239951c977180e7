// Reads packets, and the router's settings. src/layout.rs mirrors what the router reads or writes.
//
// The router lacks CAP_PERFMON. So headers are copied, because before Linux 6.6 the verifier refuses
// to compare pointers to them. And variables are in a per-CPU map, because it adds a speculation
// barrier to writes to the stack.

#pragma once

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <stdbool.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// Ethernet pads shorter frames.
#define PADDED_LEN 64
// Lets other filters and the kernel go on with the packet.
#define PASS TC_ACT_UNSPEC
#define COPY(to, from) __builtin_memcpy(to, from, sizeof to)

enum { FIN = 1, SYN = 2, RST = 4, PSH = 8, ACK = 16 };
enum { NOT_ECT, ECT_1, ECT_0, CE };
enum { SOURCE, DESTINATION };

struct tuple {
    __u32 addresses[2][4];
    __u16 ports[2];
    __u8 protocol, is_ipv6, unused[2];
};

struct station {
    __u16 mac[ETH_ALEN / 2], unused;
};

struct control {
    __u32 generation; // Recordings of other generations are void. 0: all are.
    __u32 second; // In jiffies, which are cheaper to read than a clock.
    __u32 networks[2][4], masks[2][4]; // The pods' range, by `is_ipv6`.
    __u64 lease; // In ns. Nothing is recorded later, so the program stops without a router.
    __u32 worth; // Packets after which a flow asks for admission.
    __u32 has_routes; // Whether pods' packets cross the underlay without a tunnel.
    __u16 tunnel_port; // Of the VXLAN devices, in network byte order. 0: they carry all frames.
    __u16 first_port, last_port, unused; // `ip_local_port_range`.
};

// Where a packet is, with the fields that differ from hop to hop.
struct hop {
    __u32 port;
    __u16 macs[ETH_ALEN]; // Destination and source.
    __u8 ttl, dscp, unused[2];
};

// The transport header is at the same place in both families.
struct headers {
    union {
        struct {
            __u16 unused[11], macs[ETH_ALEN], type;
            struct iphdr ip;
        } v4;
        struct {
            __u16 unused, macs[ETH_ALEN], type;
            struct ipv6hdr ip;
        } v6;
    };
    __u16 ports[2];
    __u32 sequence, ack;
    __u8 words, flags;
};

struct packet {
    struct tuple tuple;
    struct hop hop;
    __u32 length, segment; // From the IP header on: of the packet, and after segmentation.
    __u32 sequence, payload, ack, flags;
    __u32 ecn;
};

// The result of `parse`.
struct parsed {
    struct headers headers;
    struct packet packet;
};

#define MAP(name, kind, entries, flags, key_type, value_type) \
    struct {                                                  \
        __uint(type, BPF_MAP_TYPE_##kind);                    \
        __uint(max_entries, entries);                         \
        __uint(map_flags, flags);                             \
        __type(key, key_type);                                \
        __type(value, value_type);                            \
    } name SEC(".maps")

MAP(control, ARRAY, 1, 0, __u32, struct control);

static __always_inline void *only_entry(void *map) {
    static const __u32 index = 0;
    return bpf_map_lookup_elem(map, &index);
}

static __always_inline bool may_record(const struct control *c) {
    return c->generation && bpf_ktime_get_ns() < c->lease;
}

// Reduces a sum of 16-bit words to their one's complement sum.
static __always_inline __u16 fold(__u32 sum) {
    sum = (sum & 0xffff) + (sum >> 16);
    return sum + (sum >> 16);
}

static __always_inline __u32 ip_header_len(const struct tuple *tuple) {
    return tuple->is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

static __always_inline bool is_multicast(const struct packet *p) {
    return p->hop.macs[0] & bpf_htons(0x100);
}

// Copies the headers up to the flags of TCP. A UDP packet can be shorter.
static __always_inline long load(struct __sk_buff *skb, __u32 at, void *to, __u32 ip_len) {
    __u32 udp = ETH_HLEN + ip_len + 8, tcp = ETH_HLEN + ip_len + 14;
    return bpf_skb_load_bytes(skb, at, to, skb->len < at + tcp ? udp : tcp);
}

// Reads untagged unicast TCP or UDP without options, extension headers or fragmentation, from the
// frame of this ethertype at this offset. Other IP packets only get their hop and protocol.
static __always_inline bool parse_at(struct __sk_buff *skb, struct parsed *to, __u32 at, __u16 type) {
    struct headers *h = &to->headers;
    struct packet *p = &to->packet;
    struct tuple *t = &p->tuple;
    *p = (struct packet){.hop.port = skb->ifindex, .flags = ACK};
    if (type == bpf_htons(ETH_P_IP)) {
        const struct iphdr *ip = &h->v4.ip;
        if (load(skb, at, h->v4.macs, sizeof *ip) || ip->version != 4 || ip->ihl != 5 ||
            ip->frag_off & bpf_htons(0x3fff))
            return false;
        COPY(p->hop.macs, h->v4.macs);
        t->addresses[SOURCE][0] = ip->saddr;
        t->addresses[DESTINATION][0] = ip->daddr;
        t->protocol = ip->protocol;
        p->hop.ttl = ip->ttl;
        p->hop.dscp = ip->tos >> 2;
        p->ecn = ip->tos & CE;
        p->length = bpf_ntohs(ip->tot_len);
    } else if (type == bpf_htons(ETH_P_IPV6)) {
        const struct ipv6hdr *ip = &h->v6.ip;
        if (load(skb, at, h->v6.macs, sizeof *ip) || ip->version != 6)
            return false;
        COPY(p->hop.macs, h->v6.macs);
        COPY(t->addresses, &ip->saddr);
        t->protocol = ip->nexthdr;
        t->is_ipv6 = true;
        p->hop.ttl = ip->hop_limit;
        p->hop.dscp = ip->priority << 2 | ip->flow_lbl[0] >> 6;
        p->ecn = ip->flow_lbl[0] >> 4 & CE;
        p->length = sizeof *ip + bpf_ntohs(ip->payload_len);
    } else {
        return false;
    }
    __u32 headers = ip_header_len(t), frame = at + ETH_HLEN + p->length;
    if (skb->vlan_present || is_multicast(p) || frame > skb->len ||
        (frame < skb->len && skb->len > PADDED_LEN))
        return false;
    if (t->protocol == IPPROTO_TCP && h->words >> 4 >= 5) {
        headers += (h->words >> 4) * 4;
        p->flags = h->flags & (FIN | SYN | RST | ACK);
        p->sequence = bpf_ntohl(h->sequence);
        p->payload = p->length - headers;
        p->ack = bpf_ntohl(h->ack);
    } else if (t->protocol == IPPROTO_UDP) {
        headers += 8;
    } else {
        return false;
    }
    COPY(t->ports, h->ports);
    p->segment = skb->gso_size ? headers + skb->gso_size : p->length;
    return p->length >= headers;
}

static __always_inline bool parse(struct __sk_buff *skb, struct parsed *to) {
    return parse_at(skb, to, 0, skb->protocol);
}
