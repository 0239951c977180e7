// Records what the kernel does to a packet of a connection, and repeats that for the next ones.
// docs/internals/shortcut.md has the design. Run `compile` after a change.
//
// `enter` runs where packets arrive (tc ingress), and `leave` where they depart (tc egress).

#include "packet.h"
#include "tunnel.h"

// A flow is worth the router's time after `control.worth` packets within this time.
#define WORTH_SECONDS 10
#define CANDIDATE_BITS 15
#define WAKEUP_SLOTS (1 << 14)
#define SECOND_NS 1000000000
// Conntrack misjudges a reset after 2^31 bytes, and a TCP window has at most 2^30.
#define STALE_BYTES (1ULL << 30)
// A sequence number that is behind by less is that of a late or repeated segment.
#define LATE_BYTES (1U << 24)
// The `tc_index` of a reset's twin. Those below `REDIRECTED` are tickets.
#define TWIN 0xffff

// The kinds of interfaces: a VXLAN device, another port of the bridge, or a card.
enum place { PORT, DEVICE, UNDERLAY };

struct request {
    struct tuple tuple;
    struct station to; // Zero: the packet has left by the underlay.
};

struct action {
    // Only packets that arrive like the recorded one are repeated. So the spoof guard holds.
    struct hop in, out;
    __u32 mark, priority, generation;
    __u32 longest; // Longer packets might exceed an MTU.
    __u64 until; // Then a packet takes the kernel's path, which also renews the conntrack entry.
};

// One direction of a connection.
struct flow {
    struct bpf_spin_lock lock;
    __u8 has_ended;
    __u8 is_reset; // The kernel has forwarded a reset with the expected sequence number.
    __u8 by_underlay[2]; // Whether packets come from there, and go there.
    struct tuple reverse; // As the answers arrive. It gives the translated addresses.
    __u64 packets, bytes; // Those that have bypassed the kernel.
    __u64 acknowledged; // Bytes since the admission.
    __u64 last_seen; // In ns. Up to a second too early.
    __u32 end, ack; // The highest sequence numbers that were sent and acknowledged. 0: none.
    __u16 slot;
    __u8 has_nat, to_device;
    __u16 asked; // The second of the last request.
    __u8 is_overtaking; // Whether a repeated packet would overtake one that the kernel has.
    __u32 needs_twin; // Number of resets of which neither the original nor the twin has left.
    struct action action;
};

// The last packet that this CPU has left to the kernel. Its `tc_index` has the number.
struct ticket {
    struct packet packet;
    __u32 generation;
    __u16 number;
    __u8 from_underlay, is_twin, is_worth_asking, has_left;
};

struct cpu {
    struct ticket ticket;
    struct tunnel_cpu tunnel;
    // These last for one run of the program.
    struct parsed now;
    struct action action;
    struct request request;
    __u32 word;
};

struct candidate {
    __u32 hash, packets;
};

// A flow that sends after a pause increments its slot. So the router need not read idle flows.
struct wakeups {
    __u8 counts[WAKEUP_SLOTS];
};

// The router writes the keys of these, and sets the size of `flows`.
MAP(flows, HASH, 1, BPF_F_NO_PREALLOC, struct tuple, struct flow);
MAP(stations, LRU_HASH, 8192, 0, struct station, __u32); // To the port of the bridge.

MAP(wakeups, ARRAY, 1, 0, __u32, struct wakeups);
MAP(candidates, ARRAY, 1 << CANDIDATE_BITS, 0, __u32, struct candidate);
MAP(cpus, PERCPU_ARRAY, 1, 0, __u32, struct cpu);
MAP(requests_lost, ARRAY, 1, 0, __u32, __u64);
struct {
    __uint(type, BPF_MAP_TYPE_RINGBUF);
    __uint(max_entries, 1 << 16); // Bytes: 1,170 requests.
} requests SEC(".maps");

// Whether the MAC addresses, TTL and DSCP are equal.
static __always_inline bool is_same_header(const struct hop *a, const struct hop *b) {
    const __u32 *x = (const void *)a->macs, *y = (const void *)b->macs;
    return !((x[0] ^ y[0]) | (x[1] ^ y[1]) | (x[2] ^ y[2]) | (x[3] ^ y[3]));
}

static __always_inline bool is_same_hop(const struct hop *a, const struct hop *b) {
    return a->port == b->port && is_same_header(a, b);
}

// Whether a packet has the addresses and ports from which conntrack expects the answers.
static __always_inline bool is_translated(const struct tuple *tuple, const struct flow *flow) {
    __u32 differs = tuple->protocol ^ flow->reverse.protocol;
#pragma unroll
    for (int side = SOURCE; side <= DESTINATION; side++) {
        differs |= tuple->ports[side] ^ flow->reverse.ports[!side];
#pragma unroll
        for (int i = 0; i < 4; i++)
            differs |= tuple->addresses[side][i] ^ flow->reverse.addresses[!side][i];
    }
    return !differs;
}

// Compares with both families, because older verifiers refuse to select between pointers.
static __always_inline bool is_of_pod(const struct control *c, const struct tuple *t, int side) {
    __u32 v4 = (t->addresses[side][0] & c->masks[0][0]) ^ c->networks[0][0], v6 = 0;
#pragma unroll
    for (int i = 0; i < 4; i++)
        v6 |= (t->addresses[side][i] & c->masks[1][i]) ^ c->networks[1][i];
    return !(t->is_ipv6 ? v6 : v4);
}

// Gives the packet the addresses and ports that conntrack would give it.
static __always_inline long translate(struct __sk_buff *skb, const struct tuple *from,
                                      const struct tuple *reverse) {
    bool is_tcp = from->protocol == IPPROTO_TCP;
    __u32 ports = ETH_HLEN + ip_header_len(from), checksum = ports + (is_tcp ? 16 : 6);
    __u32 addresses = ETH_HLEN + (from->is_ipv6 ? 8 : 12), words = from->is_ipv6 ? 4 : 1;
    __u64 flags = is_tcp ? 0 : BPF_F_MARK_MANGLED_0;
#pragma unroll
    for (int side = SOURCE; side <= DESTINATION; side++) {
#pragma unroll
        for (int i = 0; i < 4; i++) {
            const __u32 *old = &from->addresses[side][i], *new = &reverse->addresses[!side][i];
            // The sum that a NIC has computed stays right if the header's checksum changes too.
            if (*old != *new &&
                (bpf_l4_csum_replace(skb, checksum, *old, *new, flags | BPF_F_PSEUDO_HDR | 4) ||
                 (!from->is_ipv6 && bpf_l3_csum_replace(skb, ETH_HLEN + 10, *old, *new, 4)) ||
                 bpf_skb_store_bytes(skb, addresses + 4 * (side * words + i), new, 4,
                                     from->is_ipv6 ? BPF_F_RECOMPUTE_CSUM : 0)))
                return -1;
        }
        const __u16 *old = &from->ports[side], *new = &reverse->ports[!side];
        if (*old != *new && (bpf_l4_csum_replace(skb, checksum, *old, *new, flags | 2) ||
                             bpf_skb_store_bytes(skb, ports + 2 * side, new, 2, 0)))
            return -1;
    }
    return 0;
}

// Gives the packet the MAC addresses and the TTL that routing would give it.
static __always_inline long route(struct __sk_buff *skb, struct cpu *cpu) {
    const struct hop *out = &cpu->action.out;
    if (cpu->now.packet.tuple.is_ipv6)
        return bpf_skb_store_bytes(skb, ETH_HLEN + 7, &out->ttl, 1, BPF_F_RECOMPUTE_CSUM) ||
               bpf_skb_store_bytes(skb, 0, out->macs, sizeof out->macs, 0);
    struct iphdr *ip = &cpu->now.headers.v4.ip;
    // RFC 1624, equation 3.
    __u32 sum = (__u16)~ip->check + (__u16)~bpf_htons(ip->ttl << 8) + bpf_htons(out->ttl << 8);
    ip->check = ~fold(sum);
    ip->ttl = out->ttl;
    COPY(cpu->now.headers.v4.macs, out->macs);
    return bpf_skb_store_bytes(skb, 0, cpu->now.headers.v4.macs, ETH_HLEN + sizeof *ip, 0);
}

static __always_inline int repeat(struct __sk_buff *skb, struct cpu *cpu, const struct flow *flow,
                                  const struct control *c, enum place from) {
    const struct packet *p = &cpu->now.packet;
    if ((!is_same_header(&p->hop, &cpu->action.out) && route(skb, cpu)) ||
        (flow->has_nat && translate(skb, &p->tuple, &flow->reverse)))
        return TC_ACT_SHOT;
    skb->mark = cpu->action.mark;
    skb->priority = cpu->action.priority;
    int wrapped = from == PORT && flow->to_device ? wrap(skb, &cpu->tunnel, &cpu->now, c) : PASS;
    if (wrapped != PASS)
        return wrapped;
    // `bpf_redirect_peer` would skip the port's queue, counters and captures.
    return bpf_redirect(cpu->action.out.port, 0);
}

// Moves the sequence number by 2^31.
static __always_inline long flip(struct __sk_buff *skb, struct cpu *cpu) {
    __u32 tcp = ETH_HLEN + ip_header_len(&cpu->now.packet.tuple);
    cpu->word = cpu->now.headers.sequence ^ bpf_htonl(1U << 31);
    return bpf_l4_csum_replace(skb, tcp + 16, cpu->now.headers.sequence, cpu->word, 4) ||
           bpf_skb_store_bytes(skb, tcp + 4, &cpu->word, 4, 0);
}

static __always_inline void note_numbers(struct flow *flow, const struct packet *p) {
    if (!flow->ack || flow->ack - p->ack > LATE_BYTES) {
        flow->acknowledged += flow->ack ? p->ack - flow->ack : 0;
        flow->ack = p->ack;
    }
    if (p->payload && (!flow->end || flow->end - p->sequence - p->payload > LATE_BYTES))
        flow->end = p->sequence + p->payload;
}

// Notes a packet that takes the kernel's path. SYN, FIN and RST leave the rest to conntrack.
static __always_inline void note(struct flow *flow, const struct packet *p) {
    struct wakeups *all = only_entry(&wakeups);
    __u64 now = bpf_ktime_get_ns(), pause = now - flow->last_seen;
    flow->last_seen = now;
    if (all && pause > SECOND_NS)
        all->counts[flow->slot % WAKEUP_SLOTS]++;
    if (p->flags == ACK)
        return note_numbers(flow, p);
    struct flow *reverse = bpf_map_lookup_elem(&flows, &flow->reverse);
    if (!reverse)
        return;
    flow->has_ended = reverse->has_ended = true;
    // The ports are used again, so the router must not close the entry.
    if (p->flags & SYN)
        flow->is_reset = reverse->is_reset = false;
}

// Returns whether a packet can be repeated. Then counts it, and copies the action.
static __always_inline bool take(struct cpu *cpu, struct flow *flow, const struct control *c) {
    const struct packet *p = &cpu->now.packet;
    const struct action *action = &flow->action;
    cpu->action.until = bpf_jiffies64();
    bpf_spin_lock(&flow->lock);
    if (!is_same_hop(&action->in, &p->hop) || action->generation != c->generation ||
        cpu->action.until >= action->until || p->segment > action->longest || flow->has_ended ||
        flow->is_overtaking) {
        bpf_spin_unlock(&flow->lock);
        return false;
    }
    note_numbers(flow, p);
    flow->packets++;
    flow->bytes += p->length;
    cpu->action = *action;
    bpf_spin_unlock(&flow->lock);
    return true;
}

// Counts a packet of a flow that is not admitted. Returns true for powers of two from `worth` on.
// The hash changes every 10 s, so two flows do not keep displacing each other.
static __always_inline bool count(struct cpu *cpu, const struct control *c) {
    const __u32 *words = (const void *)&cpu->now.packet.tuple;
    __u64 hash = bpf_jiffies64() / (WORTH_SECONDS * c->second);
#pragma unroll
    for (int i = 0; i < sizeof(struct tuple) / 4; i++)
        hash = (hash ^ words[i]) * 0x9e3779b97f4a7c15; // Fibonacci hashing.
    cpu->word = hash >> (64 - CANDIDATE_BITS);
    struct candidate *known = bpf_map_lookup_elem(&candidates, &cpu->word);
    if (!known)
        return false;
    __u32 packets = known->hash == (__u32)(hash >> 16) ? known->packets + 1 : 1;
    *known = (struct candidate){hash >> 16, packets};
    return packets >= c->worth && !(packets & (packets - 1));
}

static __always_inline int enter(struct __sk_buff *skb, struct cpu *cpu, const struct control *c,
                                 enum place from) {
    const struct packet *p = &cpu->now.packet;
    if (!parse(skb, &cpu->now) || (from == UNDERLAY && !is_of_pod(c, &p->tuple, SOURCE)))
        return PASS;
    struct ticket *ticket = &cpu->ticket;
    // Voids the last ticket.
    ticket->number = ticket->number < REDIRECTED - 1 ? ticket->number + 1 : 1;
    ticket->generation = c->generation;
    ticket->is_twin = skb->tc_index == TWIN && p->flags & RST;
    skb->tc_index = 0;
    struct flow *flow = bpf_map_lookup_elem(&flows, &p->tuple);
    // Older verifiers refuse a second test of a pointer, which the CPU might mispredict.
    if (!flow) {
        ticket->is_worth_asking = p->flags == ACK && count(cpu, c);
        if (!ticket->is_worth_asking)
            return ticket->is_twin ? TC_ACT_SHOT : PASS;
    } else if (p->flags == ACK && take(cpu, flow, c)) {
        return repeat(skb, cpu, flow, c, from);
    } else if (!ticket->is_twin) {
        ticket->is_worth_asking = p->flags == ACK && flow->has_ended && count(cpu, c);
        // A packet from another port may be spoofed, so only `leave` notes it.
        if (flow->action.in.port == p->hop.port) {
            note(flow, p);
            // tc gets all packets of a card's poll before IP gets the first.
            flow->is_overtaking = from == UNDERLAY;
        }
        // Conntrack accepts either a reset, or its twin with the opposite sequence number.
        const struct flow *reverse = bpf_map_lookup_elem(&flows, &flow->reverse);
        if (reverse && p->flags & RST && reverse->acknowledged >= STALE_BYTES) {
            __sync_fetch_and_add(&flow->needs_twin, 1);
            skb->tc_index = TWIN;
            bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
        }
    } else if (flip(skb, cpu)) {
        return TC_ACT_SHOT;
    }
    ticket->packet = *p;
    ticket->from_underlay = from == UNDERLAY;
    ticket->has_left = false;
    skb->tc_index = ticket->number;
    return PASS;
}

// Asks the router to compare a flow with its conntrack entry, and to confirm its station.
static __always_inline int ask(struct cpu *cpu) {
    if (bpf_ringbuf_output(&requests, &cpu->request, sizeof cpu->request, 0)) {
        __u64 *lost = only_entry(&requests_lost);
        if (lost)
            __sync_fetch_and_add(lost, 1);
    }
    return PASS;
}

// Lets one of a reset and its twin through. If conntrack would close the entry with the current
// sequence numbers, asks the router to do that.
static __always_inline int leave_reset(struct __sk_buff *skb, struct cpu *cpu, struct flow *flow) {
    if (!is_translated(&cpu->now.packet.tuple, flow))
        return cpu->ticket.is_twin ? TC_ACT_SHOT : PASS;
    if (cpu->ticket.is_twin && (!flow->needs_twin || flip(skb, cpu)))
        return TC_ACT_SHOT;
    if (flow->needs_twin)
        __sync_fetch_and_add(&flow->needs_twin, -1);
    const struct flow *reverse = bpf_map_lookup_elem(&flows, &flow->reverse);
    __u32 sequence = cpu->ticket.packet.sequence;
    if (flow->is_reset || !reverse || !sequence ||
        (sequence != flow->end && sequence != reverse->ack))
        return PASS;
    flow->is_reset = true;
    return ask(cpu);
}

static __always_inline void record(struct __sk_buff *skb, struct cpu *cpu, struct flow *flow,
                                   __u32 second) {
    const struct ticket *ticket = &cpu->ticket;
    struct action *action = &flow->action;
    // Both directions expire together, so the kernel sees a request before its answer.
    __u64 until = (bpf_jiffies64() / second + 1) * second;
    bpf_spin_lock(&flow->lock);
    if (action->generation != ticket->generation || action->until != until ||
        !is_same_hop(&action->out, &cpu->now.packet.hop) || action->longest < ticket->packet.segment)
        action->longest = ticket->packet.segment;
    action->until = until;
    action->in = ticket->packet.hop;
    action->out = cpu->now.packet.hop;
    action->mark = skb->mark;
    action->priority = skb->priority;
    action->generation = ticket->generation;
    flow->is_overtaking = false;
    bpf_spin_unlock(&flow->lock);
}

static __always_inline int leave(struct __sk_buff *skb, struct cpu *cpu, const struct control *c,
                                 enum place to) {
    if (!skb->tc_index || cpu->ticket.number != skb->tc_index || !parse(skb, &cpu->now))
        return PASS;
    bool to_underlay = to == UNDERLAY;
    struct ticket *ticket = &cpu->ticket;
    const struct packet *p = &cpu->now.packet, *was = &ticket->packet;
    if (p->length != was->length || p->flags != was->flags ||
        (to_underlay && (ticket->from_underlay || !is_of_pod(c, &p->tuple, DESTINATION))))
        return PASS;
    skb->tc_index = 0;
    cpu->request = (struct request){was->tuple};
    if (!to_underlay)
        COPY(cpu->request.to.mac, p->hop.macs);
    struct flow *flow = bpf_map_lookup_elem(&flows, &was->tuple);
    bool is_first = !ticket->has_left;
    bool is_usable = ticket->generation && may_record(c) && p->hop.dscp == was->hop.dscp;
    ticket->has_left = true;
    if (!flow)
        return ticket->is_twin ? TC_ACT_SHOT : is_first && is_usable ? ask(cpu) : PASS;
    note(flow, was);
    if (p->flags & RST)
        return leave_reset(skb, cpu, flow);
    // A frame that is flooded or mirrored leaves more than once, and cannot be repeated.
    if (!is_first)
        flow->action.until = 0;
    if (!is_first || !is_usable || p->flags != ACK)
        return PASS;
    if (flow->has_ended)
        return ticket->is_worth_asking ? ask(cpu) : PASS;
    // The other copies may leave by ports without the program, so the router confirms the port.
    const __u32 *port = to_underlay ? &p->hop.port : bpf_map_lookup_elem(&stations, &cpu->request.to);
    if (!port || *port != p->hop.port || !is_translated(&p->tuple, flow)) {
        __u16 second = bpf_jiffies64() / c->second;
        if (flow->asked == second)
            return PASS;
        flow->asked = second;
        return ask(cpu);
    }
    flow->has_nat = !is_translated(&was->tuple, flow);
    flow->to_device = to == DEVICE;
    flow->by_underlay[SOURCE] = ticket->from_underlay;
    flow->by_underlay[DESTINATION] = to_underlay;
    record(skb, cpu, flow, c->second);
    return PASS;
}

// An admitted flow goes straight to its pod. Other frames meet the bridge and the rules.
static __always_inline int deliver(struct __sk_buff *skb, struct cpu *cpu, const struct control *c) {
    const struct packet *p = &cpu->now.packet;
    struct flow *flow = bpf_map_lookup_elem(&flows, &p->tuple);
    if (flow && p->flags == ACK && !is_redirecting(&cpu->tunnel) && take(cpu, flow, c))
        return repeat(skb, cpu, flow, c, DEVICE);
    return redirect(skb, &cpu->tunnel, p->hop.port);
}

#define PROGRAM(name)                                                                           \
    static __always_inline int run_##name(struct __sk_buff *, struct cpu *, struct control *);  \
    SEC("classifier") int name(struct __sk_buff *skb) {                                         \
        struct cpu *cpu = only_entry(&cpus);                                                    \
        struct control *c = only_entry(&control);                                               \
        return cpu && c ? run_##name(skb, cpu, c) : PASS;                                       \
    }                                                                                           \
    static __always_inline int run_##name(struct __sk_buff *skb, struct cpu *cpu, struct control *c)

PROGRAM(from_port) { return enter(skb, cpu, c, PORT); }

PROGRAM(to_port) { return leave(skb, cpu, c, PORT); }

PROGRAM(from_device) {
    arrive(skb, &cpu->tunnel);
    return enter(skb, cpu, c, DEVICE);
}

PROGRAM(to_device) {
    int verdict = leave(skb, cpu, c, DEVICE);
    // With a mark, the device would look up the route for each frame.
    skb->mark &= ~STAMP;
    return verdict == PASS ? send(skb, &cpu->tunnel, &cpu->now, c) : verdict;
}

PROGRAM(from_underlay) {
    int verdict = unwrap(skb, &cpu->tunnel, &cpu->now, c);
    if (verdict == UNWRAPPED)
        return deliver(skb, cpu, c);
    return verdict == PASS && c->has_routes ? enter(skb, cpu, c, UNDERLAY) : verdict;
}

PROGRAM(to_underlay) {
    record_receiver(skb, &cpu->tunnel, c);
    return c->has_routes ? leave(skb, cpu, c, UNDERLAY) : PASS;
}

char licence[] SEC("license") = "Apache-2.0";
