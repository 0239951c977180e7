// Records the outer headers of a remote pod's frames, and then adds and strips them in place of the
// VXLAN device. It handles single TCP and UDP packets. GSO frames stay with the device.

#pragma once

#include <linux/if_packet.h>
#include <linux/udp.h>

#include "packet.h"

// The `tc_index` of a frame that the device is wrapping.
#define WRAPPED 0xfffe
// These values number unwrapped frames on their way to the device, and lower ones received frames.
#define REDIRECTED 0xe000
#define REDIRECTED_NUMBERS 0x1000
// The result of `unwrap` for a frame that has to be delivered.
#define UNWRAPPED TC_ACT_OK
// After this time, a frame that was on its way to the device counts as dropped.
#define QUEUED_JIFFIES 2
#define PEER_PAGES 64
#define PAGE_PEERS 128
// Flags of `bpf_skb_adjust_room`. Before Linux 5.13 and 6.3 it fails, and the device does the work.
#define ENCAP_L2_ETH (1ULL << 6)
#define DECAP_L3_IPV4 (1ULL << 7)
#define DECAP_L3_IPV6 (1ULL << 8)

enum { SENT, RECEIVED };

// The UDP header is at the same place in both families.
struct outer {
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
    struct udphdr udp;
    __u32 vxlan[2];
} __attribute__((aligned(8)));

// A wrapped frame, up to the addresses of an inner IPv4 header.
struct wrapped {
    struct outer outer;
    __u16 macs[ETH_ALEN], type;
    __u16 ip[6];
};
#define INNER_LEN (ETH_HLEN + 12)

// What the kernel has done to a frame for a remote pod, or to one from it.
struct recording {
    struct outer outer; // See `clear_varying`.
    __u64 until;
    __u32 generation, card, mark, priority;
    __u32 device; // Where received frames arrive. 0: the kernel has accepted none yet.
    __u32 longest; // Longer frames might exceed an MTU.
    __u16 number; // The `tc_index` of received frames, until one is accepted.
    __u16 peer; // Its place in `carried`.
    __u8 is_ipv6;
};

struct address {
    __u32 words[4];
};

// Outer packets, by `SENT` and `RECEIVED`. The router reads a page in one call.
struct page {
    struct {
        __u64 packets, bytes;
    } peers[PAGE_PEERS][2];
};

struct tunnel_cpu {
    // The last frame that this CPU has left to the device.
    struct {
        __u16 macs[ETH_ALEN], copies;
        __u32 hash, length, generation;
    } ticket;
    // Received frames reach the device through a queue of this CPU, and later ones must not overtake
    // them: until when the kernel's may be there, and those that the program has unwrapped.
    __u64 wrapped_until, redirected_until;
    __u16 last_redirected;
    __u16 identification;
    // These last for one run of the program.
    struct wrapped wrapped;
    struct recording recording;
    struct station station;
    struct address address;
    __u32 page;
};

// The router writes this. Other addresses of the underlay are left to the kernel.
MAP(peers, HASH, PEER_PAGES * PAGE_PEERS, BPF_F_NO_PREALLOC, struct address, __u16);

MAP(receivers, LRU_HASH, 2048, 0, struct station, struct recording);
MAP(senders, LRU_HASH, 2048, 0, struct station, struct recording);
// Newer kernels also use the last one of the local ports as a source port.
MAP(uses_last_port, ARRAY, 1, 0, __u32, __u32);
MAP(carried, ARRAY, PEER_PAGES, 0, __u32, struct page);

// The bytes that wrapping adds.
static __always_inline __u32 overhead(bool is_ipv6) {
    return ETH_HLEN + (is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr)) + 16;
}

// A function would keep its loop, whose pointer arithmetic older verifiers refuse.
#define ADD_WORDS(start, count)                                 \
    ({                                                          \
        __u32 words = 0;                                        \
        _Pragma("unroll") for (int i = 0; i < (count); i++)     \
            words += ((const __u16 *)(start))[i];               \
        words;                                                  \
    })

// The first byte of the headers. Without the barriers, clang would add such an offset too.
static __always_inline void *start_of(struct outer *o, bool is_ipv6) {
    void *v4 = o->v4.macs, *v6 = o->v6.macs;
    barrier_var(v4);
    barrier_var(v6);
    return is_ipv6 ? v6 : v4;
}

static __always_inline bool is_current(const struct recording *known, const struct control *c) {
    return known->generation == c->generation && bpf_jiffies64() < known->until;
}

// The health checks send a ping before TCP, so that TCP takes the shortcut and pings never do.
static __always_inline bool is_icmp(const struct packet *p) {
    return p->tuple.protocol == (p->tuple.is_ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP);
}

static __always_inline void count_outer(__u32 frame_len, struct tunnel_cpu *cpu, __u16 peer,
                                        int direction) {
    cpu->page = peer / PAGE_PEERS;
    struct page *page = bpf_map_lookup_elem(&carried, &cpu->page);
    if (!page)
        return;
    __sync_fetch_and_add(&page->peers[peer % PAGE_PEERS][direction].packets, 1);
    __sync_fetch_and_add(&page->peers[peer % PAGE_PEERS][direction].bytes, frame_len - ETH_HLEN);
}

// Reads an untagged and unfragmented datagram to the devices' port, without options.
static __always_inline bool load_wrapped(struct __sk_buff *skb, struct wrapped *w,
                                         const struct control *c) {
    struct outer *o = &w->outer;
    bool is_ipv6 = skb->protocol == bpf_htons(ETH_P_IPV6);
    __builtin_memset(o->v4.unused, 0, sizeof o->v4.unused);
    if ((!is_ipv6 && skb->protocol != bpf_htons(ETH_P_IP)) ||
        bpf_skb_load_bytes(skb, 0, start_of(o, is_ipv6), overhead(is_ipv6) + INNER_LEN) ||
        o->udp.dest != c->tunnel_port || skb->vlan_present)
        return false;
    if (is_ipv6)
        return o->v6.ip.nexthdr == IPPROTO_UDP;
    return o->v4.ip.protocol == IPPROTO_UDP && o->v4.ip.ihl == 5 &&
           !(o->v4.ip.frag_off & bpf_htons(0x3fff));
}

// Clears the fields that differ among a pod's frames. The UDP checksum only tells if there is one.
static __always_inline void clear_varying(struct outer *o, bool is_ipv6) {
    if (is_ipv6) {
        o->v6.ip.flow_lbl[0] &= ~(CE << 4);
        o->v6.ip.payload_len = 0;
    } else {
        o->v4.ip.tos &= ~CE;
        o->v4.ip.tot_len = o->v4.ip.id = o->v4.ip.check = 0;
    }
    o->udp.source = o->udp.len = 0;
    o->udp.check = !!o->udp.check;
}

// Begins a recording with the loaded headers. Fails unless this side of them is a peer.
static __always_inline bool begin(struct __sk_buff *skb, struct tunnel_cpu *cpu,
                                  const struct control *c, int side) {
    const struct outer *o = &cpu->wrapped.outer;
    bool is_ipv6 = skb->protocol == bpf_htons(ETH_P_IPV6);
    cpu->address = (struct address){{side == SOURCE ? o->v4.ip.saddr : o->v4.ip.daddr}};
    if (is_ipv6)
        COPY(cpu->address.words, side == SOURCE ? &o->v6.ip.saddr : &o->v6.ip.daddr);
    const __u16 *peer = bpf_map_lookup_elem(&peers, &cpu->address);
    if (!peer || !may_record(c))
        return false;
    struct recording *new = &cpu->recording;
    *new = (struct recording){.card = skb->ifindex, .peer = *peer, .is_ipv6 = is_ipv6};
    new->outer = *o;
    new->until = bpf_jiffies64() + c->second;
    new->generation = c->generation;
    return true;
}

// Whether the inner packet has a checksum that covers all of its payload.
static __always_inline bool has_checksum(const struct parsed *now) {
    const struct packet *p = &now->packet;
    const struct udphdr *udp = (const void *)now->headers.ports;
    return p->tuple.protocol == IPPROTO_TCP ||
           (udp->check && bpf_ntohs(udp->len) == p->length - ip_header_len(&p->tuple));
}

// The one's complement sum that the outer UDP checksum covers. The inner TCP or UDP packet adds the
// complement of its pseudo-header if its own checksum is right, which the receiving pod verifies
// (Documentation/networking/checksum-offloads.rst, "Local Checksum Offload").
static __always_inline __u16 outer_sum(const struct wrapped *w, const struct packet *p,
                                       bool is_ipv6) {
    const struct outer *o = &w->outer;
    __u32 sum = is_ipv6 ? ADD_WORDS(&o->v6.ip.saddr, 16) : ADD_WORDS(&o->v4.ip.saddr, 4);
    sum += bpf_htons(IPPROTO_UDP) + o->udp.len;
    // Up to the inner addresses, which cancel those of the pseudo-header.
    sum += ADD_WORDS(&o->udp, (16 + ETH_HLEN + 8) / 2);
    sum += p->tuple.is_ipv6 ? 0 : ADD_WORDS(w->ip + 4, 2);
    sum += (__u16)~bpf_htons(p->tuple.protocol);
    return fold(sum + (__u16)~bpf_htons(p->length - ip_header_len(&p->tuple)));
}

// As `udp_flow_src_port` (include/net/udp.h), so that a flow takes one path through the underlay.
static __always_inline __u16 source_port(__u32 hash, const struct control *c, __u32 uses_last) {
    __u64 ports = c->last_port - c->first_port + uses_last;
    return bpf_htons(c->first_port + ((hash ^ hash << 16) * ports >> 32));
}

// Whether the program would choose this port. Learns how the kernel does.
static __always_inline bool has_source_port(const struct outer *o, __u32 hash,
                                            const struct control *c) {
    __u32 *uses_last = only_entry(&uses_last_port);
    if (!uses_last)
        return false;
    if (o->udp.source == source_port(hash, c, *uses_last))
        return true;
    if (o->udp.source != source_port(hash, c, !*uses_last))
        return false;
    *uses_last = !*uses_last;
    return true;
}

// The bit of the mark that shows that a frame has passed the rules (`hostnet::stamp`).
#define STAMP 0x1000

// The kernel routes the outer packet by the frame's mark, and keeps its priority.
static __always_inline bool is_plain(const struct __sk_buff *skb) {
    return !(skb->gso_size | (skb->mark & ~STAMP) | skb->priority);
}

// Sends a parsed frame to the card, or returns PASS. Its addresses may have changed since.
static __always_inline int wrap(struct __sk_buff *skb, struct tunnel_cpu *cpu,
                                const struct parsed *now, const struct control *c) {
    const struct packet *p = &now->packet;
    struct wrapped *w = &cpu->wrapped;
    struct outer *o = &w->outer;
    if (!is_plain(skb) || skb->len != ETH_HLEN + p->length ||
        bpf_skb_load_bytes(skb, 0, w->macs, INNER_LEN))
        return PASS;
    COPY(cpu->station.mac, w->macs);
    const struct recording *known = bpf_map_lookup_elem(&receivers, &cpu->station);
    if (!known || !is_current(known, c) || skb->len > known->longest)
        return PASS;
    *o = known->outer;
    const __u32 *uses_last = only_entry(&uses_last_port);
    if (!uses_last || (o->udp.check && !has_checksum(now)))
        return PASS;
    o->udp.source = source_port(bpf_get_hash_recalc(skb), c, *uses_last);
    o->udp.len = bpf_htons(16 + skb->len);
    if (o->udp.check) {
        o->udp.check = 0;
        o->udp.check = (__u16)~outer_sum(w, p, known->is_ipv6) ?: 0xffff;
    }
    // RFC 3168, section 9.1.1.
    __u8 ecn = p->ecn == CE ? ECT_0 : p->ecn;
    __u64 flags = BPF_F_ADJ_ROOM_ENCAP_L4_UDP | ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN);
    bool is_ipv6 = known->is_ipv6;
    if (is_ipv6) {
        o->v6.ip.flow_lbl[0] |= ecn << 4;
        o->v6.ip.payload_len = o->udp.len;
        flags |= BPF_F_ADJ_ROOM_ENCAP_L3_IPV6;
    } else {
        o->v4.ip.tos |= ecn;
        o->v4.ip.tot_len = bpf_htons(overhead(false) - ETH_HLEN + skb->len);
        // The packet is never fragmented, so any value is valid (RFC 6864).
        o->v4.ip.id = bpf_htons(++cpu->identification);
        o->v4.ip.check = ~fold(ADD_WORDS(&o->v4.ip, 10));
        flags |= BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
    }
    if (bpf_skb_adjust_room(skb, overhead(is_ipv6), BPF_ADJ_ROOM_MAC, flags))
        return PASS;
    if (bpf_skb_store_bytes(skb, 0, start_of(o, is_ipv6), overhead(is_ipv6) + ETH_HLEN, 0))
        return TC_ACT_SHOT;
    skb->mark = known->mark;
    skb->priority = known->priority;
    count_outer(skb->len, cpu, known->peer, SENT);
    return bpf_redirect(known->card, 0);
}

// Wraps a frame that leaves by the device, or notes it for `record_receiver`.
static __always_inline int send(struct __sk_buff *skb, struct tunnel_cpu *cpu, struct parsed *now,
                                const struct control *c) {
    const struct packet *p = &now->packet;
    if (!c->tunnel_port || !is_plain(skb))
        return PASS;
    if (parse(skb, now)) {
        int verdict = wrap(skb, cpu, now, c);
        if (verdict != PASS)
            return verdict;
    } else if (!is_icmp(p) || is_multicast(p)) {
        return PASS;
    }
    COPY(cpu->ticket.macs, p->hop.macs);
    cpu->ticket.hash = bpf_get_hash_recalc(skb);
    cpu->ticket.copies = 0;
    cpu->ticket.length = skb->len;
    cpu->ticket.generation = c->generation;
    skb->tc_index = WRAPPED;
    return PASS;
}

// Records how the device has wrapped the frame of the ticket.
static __always_inline void record_receiver(struct __sk_buff *skb, struct tunnel_cpu *cpu,
                                            const struct control *c) {
    struct wrapped *w = &cpu->wrapped;
    // A pod can set `tc_index`, but its packets have come in by an interface.
    if (skb->tc_index != WRAPPED || skb->ingress_ifindex || !load_wrapped(skb, w, c))
        return;
    skb->tc_index = 0;
    bool is_ipv6 = skb->protocol == bpf_htons(ETH_P_IPV6);
    const __u32 *macs = (const void *)w->macs, *noted = (const void *)cpu->ticket.macs;
    if ((macs[0] ^ noted[0]) | (macs[1] ^ noted[1]) | (macs[2] ^ noted[2]) ||
        skb->len != cpu->ticket.length + overhead(is_ipv6) ||
        !has_source_port(&w->outer, cpu->ticket.hash, c) ||
        (!is_ipv6 && !w->outer.v4.ip.frag_off))
        return;
    COPY(cpu->station.mac, w->macs);
    // The device sends a frame for an unknown address to all peers.
    if (cpu->ticket.copies++) {
        bpf_map_delete_elem(&receivers, &cpu->station);
        return;
    }
    const struct recording *known = bpf_map_lookup_elem(&receivers, &cpu->station);
    if (known && is_current(known, c) && cpu->ticket.length <= known->longest)
        return;
    clear_varying(&w->outer, is_ipv6);
    if (!begin(skb, cpu, c, DESTINATION))
        return;
    cpu->recording.generation = cpu->ticket.generation;
    cpu->recording.longest = cpu->ticket.length;
    cpu->recording.mark = skb->mark;
    cpu->recording.priority = skb->priority;
    bpf_map_update_elem(&receivers, &cpu->station, &cpu->recording, 0);
}

// Whether the kernel would accept the varying fields, and leave the parsed inner packet as it is.
static __always_inline bool is_intact(struct __sk_buff *skb, const struct wrapped *w,
                                      const struct parsed *now, bool is_ipv6) {
    const struct packet *p = &now->packet;
    const struct outer *o = &w->outer;
    __u8 ecn = (is_ipv6 ? o->v6.ip.flow_lbl[0] >> 4 : o->v4.ip.tos) & CE;
    // RFC 6040, section 4.2.
    if (skb->pkt_type != PACKET_HOST || (ecn != NOT_ECT && ecn != p->ecn && p->ecn != CE) ||
        bpf_ntohs(o->udp.len) != 16 + ETH_HLEN + p->length)
        return false;
    if (is_ipv6 ? o->v6.ip.payload_len != o->udp.len
                : bpf_ntohs(o->v4.ip.tot_len) != skb->len - ETH_HLEN ||
                      fold(ADD_WORDS(&o->v4.ip, 10)) != 0xffff)
        return false;
    return !o->udp.check || (has_checksum(now) && outer_sum(w, p, is_ipv6) == 0xffff);
}

// Whether the device's GRO may merge the parsed packet with the next one.
static __always_inline bool is_of_stream(const struct parsed *now) {
    return now->packet.payload && !(now->headers.flags & PSH);
}

static __always_inline bool is_same_outer(const struct outer *a, const struct outer *b) {
    __u64 differs = 0;
#pragma unroll
    for (int i = 0; i < sizeof *a / 8; i++)
        differs |= ((const __u64 *)a)[i] ^ ((const __u64 *)b)[i];
    return !differs;
}

static __always_inline int leave_wrapped(struct __sk_buff *skb, struct tunnel_cpu *cpu,
                                         const struct packet *p) {
    if (skb->gso_size || !is_icmp(p))
        cpu->wrapped_until = bpf_jiffies64() + QUEUED_JIFFIES;
    return PASS;
}

// Strips headers like those of a frame that the kernel has accepted. `now` then has the packet as
// it would arrive on the device.
static __always_inline int unwrap(struct __sk_buff *skb, struct tunnel_cpu *cpu, struct parsed *now,
                                  const struct control *c) {
    struct wrapped *w = &cpu->wrapped;
    struct packet *p = &now->packet;
    if (!c->tunnel_port || bpf_jiffies64() < cpu->wrapped_until || !load_wrapped(skb, w, c) ||
        (w->type != bpf_htons(ETH_P_IP) && w->type != bpf_htons(ETH_P_IPV6)))
        return PASS;
    bool is_ipv6 = skb->protocol == bpf_htons(ETH_P_IPV6);
    // A GSO frame would keep its tunnel flags, and could not be segmented later.
    bool is_single = !skb->gso_size && parse_at(skb, now, overhead(is_ipv6), w->type) &&
                     !is_of_stream(now) && is_intact(skb, w, now, is_ipv6);
    clear_varying(&w->outer, is_ipv6);
    COPY(cpu->station.mac, w->macs + ETH_ALEN / 2);
    struct recording *known = bpf_map_lookup_elem(&senders, &cpu->station);
    if (!known || !is_current(known, c)) {
        if (begin(skb, cpu, c, SOURCE)) {
            skb->tc_index = cpu->recording.number = bpf_get_prandom_u32() % (REDIRECTED - 1) + 1;
            bpf_map_update_elem(&senders, &cpu->station, &cpu->recording, 0);
        }
        return leave_wrapped(skb, cpu, p);
    }
    if (known->card != skb->ifindex || !is_same_outer(&known->outer, &w->outer))
        return leave_wrapped(skb, cpu, p);
    p->hop.port = known->device;
    if (!p->hop.port)
        skb->tc_index = known->number;
    if (!p->hop.port || !is_single)
        return leave_wrapped(skb, cpu, p);
    // Without `BPF_F_ADJ_ROOM_NO_CSUM_RESET`, the pod verifies the inner checksum itself.
    __u64 flags = is_ipv6 == p->tuple.is_ipv6 ? 0 : is_ipv6 ? DECAP_L3_IPV4 : DECAP_L3_IPV6;
    __u32 outer_len = skb->len;
    if (bpf_skb_adjust_room(skb, -overhead(is_ipv6), BPF_ADJ_ROOM_MAC, flags))
        return leave_wrapped(skb, cpu, p);
    if (bpf_skb_store_bytes(skb, 0, w->macs, ETH_HLEN, 0))
        return TC_ACT_SHOT;
    skb->tc_index = 0;
    skb->mark = known->mark;
    skb->priority = known->priority;
    count_outer(outer_len, cpu, known->peer, RECEIVED);
    return UNWRAPPED;
}

// Whether a frame that `redirect` has sent is still on its way.
static __always_inline bool is_redirecting(const struct tunnel_cpu *cpu) {
    return bpf_jiffies64() < cpu->redirected_until;
}

// Lets an unwrapped frame arrive on the device.
static __always_inline int redirect(struct __sk_buff *skb, struct tunnel_cpu *cpu, __u32 device) {
    cpu->last_redirected = REDIRECTED + (cpu->last_redirected + 1U) % REDIRECTED_NUMBERS;
    cpu->redirected_until = bpf_jiffies64() + QUEUED_JIFFIES;
    skb->tc_index = cpu->last_redirected;
    return bpf_redirect(device, BPF_F_INGRESS);
}

// Notes that a frame has reached the device. If `unwrap` has numbered it, the kernel accepts such.
static __always_inline void arrive(struct __sk_buff *skb, struct tunnel_cpu *cpu) {
    if (skb->tc_index - REDIRECTED < REDIRECTED_NUMBERS) {
        // The queue keeps the order, so the earlier ones have arrived or were dropped.
        if (skb->tc_index == cpu->last_redirected)
            cpu->redirected_until = 0;
        return;
    }
    // The kernel empties the queue before it polls the card again.
    cpu->wrapped_until = 0;
    if (!skb->tc_index || bpf_skb_load_bytes(skb, ETH_ALEN, cpu->station.mac, ETH_ALEN))
        return;
    struct recording *known = bpf_map_lookup_elem(&senders, &cpu->station);
    if (!known || known->number != skb->tc_index)
        return;
    known->mark = skb->mark;
    known->priority = skb->priority;
    known->device = skb->ifindex;
}
