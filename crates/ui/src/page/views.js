// Each view turns an answer into elements.

const inTerminal = ({ command }) => h("footer", "In a terminal: ", h("code", command));

// The names in a text become links. `names` has the kind of each.
function linked(text, names) {
  return text.split(/(\s+)/).map((word) => {
    const [, before, name, after] = /^(\(*)([^:]*?)([,.;)]*(?::.*)?)$/s.exec(word), kind = Object.hasOwn(names, name) && names[name];
    return kind ? [before, kind === "node" ? nodeLink(name) : podLink(name), after] : word;
  });
}

// When something that has ended took place, by the reader's clock.
function fromTo(ended, lasted) {
  const time = (ago) => new Date(Date.now() - 1000 * ago).toTimeString().slice(0, 5);
  return `${time(ended + lasted)} to ${time(ended)}`;
}

// Numbers change while a problem lasts. Those of its first word do not: it may be a server with its port.
const problemKey = ({ kind, node, pod, text }) =>
  `${kind} ${node} ${pod} ${node || pod ? "" : text.split(" ")[0]} ${text.replace(/\d+/g, "")}`;

const problemList = (problems, names, label = "Problems") => h("section.problems", h("ul", { "aria-label": label },
  problems.map((p, at) => {
    const hasEnded = p.ended_secs !== undefined;
    return h(hasEnded ? "li.ended" : "li", { "data-key": hasEnded ? at : problemKey(p) },
      mark(hasEnded ? "up" : p.kind === "failing" ? "down" : p.kind),
      h("p", hasEnded && h("b", "Ended: "), !p.server && (p.node ? [nodeLink(p.node), " "] : p.pod && [podLink(p.pod), " "]), linked(p.text, names)),
      h("p.quiet", linked(p.detail, names)),
      h("span", hasEnded ? fromTo(p.ended_secs, p.for_secs) : p.for_secs === undefined ? "" : span(p.for_secs)));
  })));

// Why there are no flows, or not yet.
const flowNote = ({ problem, measured_secs: measured }) =>
  problem ? h("p.note", mark("degraded"), problem)
    : measured === undefined && h("p.quiet", "The nodes have just begun to count. Numbers follow in a moment.");

const flowKey = (f) => `${f.from.name} ${f.to.name} ${f.protocol} ${f.port} ${f.verdict} ${f.ended_secs}`;

// The port leads to the trace of the connection.
function portLink(f, by) {
  const port = f.protocol === "tcp" ? f.port : f.port ? `${f.port}/${f.protocol}` : f.protocol;
  const isKnown = by !== "namespace" && (f.port || f.protocol === "icmp");
  return isKnown ? link(port, "trace", { from: f.from.name, to: f.to.name, port }) : port;
}

const failures = {
  gone: "no pod", refused: "refused", rejected: "rejected",
  server_stalled: "stalled", client_stalled: "stalled",
};

// Such as "36 % refused".
function failureText({ verdict, failure, failed_percent: percent }) {
  return `${percent === undefined ? "" : `${percent} % `}${verdict === "denied" ? "denied" : failures[failure] ?? "no answer"}`;
}

// A failed flow can carry data, too: only a share may fail.
function withVerdict(f, traffic) {
  if (f.verdict === "forwarded") return traffic;
  const text = [failureText(f), f.ipv6 && " over IPv6"];
  if (f.ended_secs !== undefined)
    return h("span.ended", { title: f.reason }, mark("up"), "ended: ", text, `, ${fromTo(f.ended_secs, f.began_secs - f.ended_secs)}`);
  return [f.sent + f.received > 0 && `${traffic}, `, f.verdict === "denied" ? h("span", { title: f.reason }, mark("denied"), text)
    : h("span", { title: `for ${span(f.for_secs)}` }, mark("down"), text)];
}

// ends: the columns with names, [title, "from" or "to"].
function flowTable({ id, label, rows, ends, by, empty }) {
  const bytes = (f) => f.sent + f.received, top = highest(rows, bytes);
  return table({ id, label, rows, key: flowKey, empty, columns: [
    ...ends.map(([text, end]) => [text, (f) => endLink(f[end], by), "name"]),
    ["Port", (f) => portLink(f, by)],
    ["Connections", (f) => rate(f.opened), "number roomy"],
    ["Traffic", (f) => withVerdict(f, bits(bytes(f))), "number verdict"],
    ...(top > 1 ? [["", (f) => bytes(f) / top, "bar roomy"]] : []),
  ] });
}

function senderTable({ id, label, rows, columns }) {
  const top = highest(rows, (pod) => pod.sends ?? 0);
  return table({ id, label, rows, key: (pod) => pod.pod, empty: "No pod sends anything.", columns: [
    ["Pod", (pod) => podLink(pod.pod), "name"],
    ...columns,
    ["Sends", (pod) => pod.sends === null ? "no report" : bits(pod.sends), "number"],
    ["", (pod) => pod.sends / top, "bar roomy"],
  ] });
}
const nodeColumn = ["Node", (pod) => nodeLink(pod.node)];

function lossTable(rows, columns = []) {
  const top = highest(rows, (loss) => loss.rate ?? 0);
  return table({ id: "lost", label: "Lost packets by reason", rows, key: (loss) => loss.reason, empty: "None.", columns: [
    ["Reason", (loss) => loss.advice ? h("details", h("summary", loss.text), h("p.quiet", loss.advice)) : loss.text, "name"],
    ...columns,
    ["Packets", (loss) => loss.percent ?? rate(loss.rate), "number"],
    ["", (loss) => loss.percent ? null : loss.rate / top, "bar roomy"],
  ] });
}

// Only probes measure the loss between nodes, so its row has a percentage instead of a rate.
const linkLossRow = ({ least, most, node }) => ({
  reason: "link_loss", text: "Lost between nodes", nodes: [node], percent: `${least < most ? `${least} to ` : ""}${most} %`,
  advice: "The share of lost probes on the bad links. Look at the cable, port or bond of the node that they share.",
});

// The state of a link in words.
function linkState({ state, loss, via, reason }) {
  const words = { degraded: loss ? `${loss} % lost` : reason ?? "degraded", relayed: `through ${via}`, unknown: "no report" };
  return [mark(state), words[state] ?? state, loss > 0 && (state === "up" || state === "relayed") && `, ${loss} % lost`];
}

const more = (total, shown, what) => total > shown && h("p.quiet", `${count(total - shown)} more ${what}`);

const views = {
  overview(a) {
    const total = (text, name, show) => h("div", h("span", text, h("small", curveSpan(a.series[name]))),
      h("b", show(a.series[name].at(-1))), curve(a.series[name]));
    const { names, total: all } = a.matrix;
    const problems = a.problems.filter((p) => p.health !== "good");
    const [minor, denied] = [false, true].map((isDenial) =>
      a.problems.filter((p) => p.health === "good" && (p.kind === "denied") === isDenial));
    const list = (name, rows, note) => rows.length > 0 && [h("h2", name, note && [" ", note]), problemList(rows, a.mentions, name)];
    return [
      title(problems.length ? counted(problems.length, "problem") : "No problems",
        `${counted(a.nodes, "node")}, ${counted(a.pods, "pod")}`),
      problems.length > 0 && problemList(problems, a.mentions),
      list("Minor or muted", minor),
      list("Denied by policies", denied),
      h("section.totals",
        total("Traffic", "bytes", bits),
        total("Round trip between nodes", "delay", delay),
        total("Lost packets", "lost", rate),
        total("Denied packets", "denied", rate)),
      h("div.columns.with-matrix",
        panel(names.length < all ? `Links between ${names.length} of ${all} nodes` : `Links between ${counted(all, "node")}`,
          names.length < all ? "those in trouble and the busiest" : "row sends to column", matrix(a.matrix)),
        h("div.stack",
          panel("Top senders", link("All traffic", "traffic"),
            senderTable({ id: "senders", label: "Top senders", rows: a.senders, columns: [nodeColumn] })),
          panel("Lost packets", null, lossTable(a.link_loss ? [linkLossRow(a.link_loss), ...a.lost] : a.lost,
            [["Mostly on", (loss) => nodeLink(loss.nodes[0])]])))),
      list("Ended in the last hour", a.past, link("All failed flows", "traffic", { q: "is:past" })),
      inTerminal(a),
    ];
  },

  traffic(a) {
    const { q, namespace, by, flows } = a, sums = [["workload", "by workload"], ["pod", "by pod"], ["namespace", "by namespace"]];
    const list = panel(counted(flows.total, "flow"),
      h("span.choice", sums.map(([value, text]) =>
        h("a", { href: address("traffic", { q, namespace, by: value }), "aria-current": by === value && "true" }, text))),
      flowNote(flows),
      flowTable({ id: "flows", label: "Flows", rows: flows.rows, by, ends: [["From", "from"], ["To", "to"]], empty: "No flow matches." }),
      more(flows.total, flows.rows.length, "with less traffic. The search finds them."));
    // With a key, the map keeps its zoom when a note appears above it.
    const map = panel("Who talks to whom", [a.map.boxes.length > 0 && zoomButtons(), namespaceSelector(a)], serviceMap(a));
    map.dataset.key = "map";
    return [
      title("Traffic", q ? [`${q}. `, link("Show all", "traffic", { namespace, by })]
        : flows.failed > 0 ? link(counted(flows.failed, "failed flow"), "traffic", { q: "is:failed", namespace, by }) : "No failed flows"),
      map,
      list,
      inTerminal(a),
    ];
  },

  policies(a) {
    const field = (text, name) => h("label", text, h("input", { name, required: "", spellcheck: "false", autocomplete: "off" }));
    const sides = (p) => [p.ingress && "incoming", p.egress && "outgoing"].filter(Boolean).join(" and ");
    const port = (d) => d.port.replace(/^TCP /, "").replace(/^(\w+) (\d+)$/, (_, protocol, number) => `${number}/${protocol.toLowerCase()}`);
    return [
      title("Policies"),
      panel("Can it connect?", null, h("form", { id: "ask" },
        field("From pod, node or address", "from"), field("To pod, node or address", "to"), field("Port", "port"), h("button", "Ask"))),
      panel("Denied connections", "the latest of each node", table({ id: "denied", label: "Denied connections", rows: a.denied,
        key: (d) => `${d.from.name} ${d.to.name} ${d.port}`, empty: "No policy has denied a connection.", columns: [
          ["From", (d) => endLink(d.from), "name"],
          ["To", (d) => endLink(d.to), "name"],
          ["Port", (d) => link(port(d), "trace", { from: d.from.name, to: d.to.name, port: port(d) })],
          ["Last", (d) => d.ago_secs < 5 ? "now" : `${span(d.ago_secs)} ago`, "number"],
          ["Why", (d) => [mark(d.audited ? "unknown" : "denied"), d.audited && "only audited: ", d.reason], "name"],
        ] }), more(a.denied_count, a.denied.length, "in the nodes' reports")),
      panel(counted(a.policy_count, "policy", "policies"), null, table({ id: "policies", label: "Policies", rows: a.policies,
        key: (p) => p.name, empty: "Every pod reaches every other pod.", columns: [
          ["Name", (p) => p.name, "name"],
          ["Selects", (p) => counted(p.pods, "pod")],
          ["Connections", sides],
        ] }), more(a.policy_count, a.policies.length, "policies")),
      inTerminal(a),
    ];
  },

  pod(a) {
    const [first] = a.members, sums = `sends ${bits(a.sends)}, receives ${bits(a.receives)}`;
    const list = (id, name, rows, end, empty) => panel(name, a.more > 0 && "the busiest",
      flowTable({ id, label: name, rows, ends: [[end === "from" ? "From" : "To", end]], empty }));
    return [
      a.is_workload ? title(a.name, `${counted(a.count, "pod")}, ${sums}`, "Workload")
        : title(a.name, [`${first.addresses.join(", ")} `, "on ", nodeLink(first.node),
          a.workload && [", part of ", podLink(a.workload)], `, ${sums}`], "Pod"),
      a.problem && flowNote(a),
      h("div.columns",
        list("clients", "Incoming connections", a.clients, "from", "Nobody connects to it."),
        list("servers", "Outgoing connections", a.servers, "to", "It connects to nobody.")),
      a.is_workload && panel("Pods", null,
        senderTable({ id: "members", label: "Pods", rows: a.members, columns: [["Address", (pod) => pod.addresses.join(", "), "roomy"], nodeColumn] }),
        more(a.count, a.members.length, "pods")),
      inTerminal(a),
    ];
  },

  node(a) {
    const other = (l) => l.from === a.name ? l.to : l.from, { tracked } = a;
    const isFull = tracked && tracked.used > 0.9 * tracked.limit;
    return [
      title(a.name, [`${counted(a.pods, "pod")}, ${counted(a.link_count, "link")}`, a.version && `, weft ${a.version}`,
        tracked && [", ", isFull && mark("degraded"), `${count(tracked.used)} of ${count(tracked.limit)} conntrack entries`]], "Node"),
      a.silent && h("p.note", mark("down"), `It does not report: ${a.silent}. The links are as the other nodes see them.`),
      a.problems.length > 0 && problemList(a.problems, a.mentions),
      h("div.columns",
        !a.silent && h("div.stack",
          panel("Top senders", null, senderTable({ id: "senders", label: "Top senders", rows: a.senders,
            columns: [["Receives", (pod) => bits(pod.receives), "number"]] })),
          panel("Lost packets", null, lossTable(a.lost))),
        panel("Links", a.link_count > 1 && "worst first", table({ id: "links", label: "Links", rows: a.links, key: other, empty: "None.", columns: [
          [a.silent ? "From" : "To", (l) => link(other(l), "link", { from: l.from, to: l.to })],
          ["State", linkState],
          ["Round trip", (l) => delay(l.rtt_us), "number"],
          ["Traffic", (l) => bits(l.bytes), "number"],
        ] }), more(a.link_count, a.links.length, "links"))),
      inTerminal(a),
    ];
  },

  link(a) {
    const { from, to, back } = a, top = highest(a.senders, (s) => s.bytes);
    const now = a.link ? [bits(a.link.bytes), (a.link.state !== "up" || a.link.loss > 0) && [", ", linkState(a.link)]] : "no report";
    return [
      title(`${from} → ${to}`, [now, ", back ", link(back ? bits(back.bytes) : "no report", "link", { from: to, to: from }),
        back?.loss > 0 && `, ${back.loss} % lost`,
        a.link?.reason && ` (${a.link.reason})`], "Link"),
      a.problem && flowNote(a),
      h("div.columns",
        panel("Who uses it", a.senders.length > 1 && "most first", table({ id: "senders", label: "Flows on this link", rows: a.senders,
          key: (s) => `${s.from} ${s.to} ${s.protocol} ${s.port} ${s.answers}`, empty: "Nobody.", columns: [
            ["From", (s) => endLink({ kind: s.from_kind, name: s.from }), "name"],
            ["To", (s) => endLink({ kind: s.to_kind, name: s.to }), "name"],
            ["Traffic", (s) => bits(s.bytes), "number"],
            ["", (s) => s.bytes / top, "bar roomy"],
          ] })),
        panel("Paths", null, table({ id: "paths", label: "Paths", rows: a.paths, key: (p) => `${p.path} ${p.via}`, empty: "No report.", columns: [
          ["Path", (p) => [p.path, p.via && `, through ${p.via}`, p.used && [", ", h("b", "in use")]], "name"],
          ["State", (p) => [mark(p.state), p.reason ?? p.state], "name"],
          ["Round trip", (p) => delay(p.rtt_us), "number"],
          ["MTU", (p) => p.mtu ?? "–", "number"],
        ] }))),
      inTerminal(a),
    ];
  },

  trace(a) {
    const { flow } = a;
    const now = flow ? withVerdict(flow, `${bits(flow.sent)}, back ${bits(flow.received)}`) : "no connection now";
    return [
      title(`${a.from} → ${a.to}`, [`Port ${a.port}: `, now], "Trace"),
      a.not_enforced && h("p.note", mark("unknown"), `Policies do not apply now: ${a.not_enforced}`),
      h("section", h("ol.trace", a.steps.map((s) => h(`li.${s.state}`,
        h("b", s.at),
        s.pod && h("p", podLink(s.pod)),
        s.node && h("p", nodeLink(s.node)),
        s.link && h("p", link(s.link.join(" → "), "link", { from: s.link[0], to: s.link[1] })),
        h("p", s.state !== "up" && mark(s.state), s.text))))),
      a.checks.length > 0 && panel("What to check", null,
        a.checks.map(({ text, command }) => h("p", text, command && [" ", h("code", command)]))),
      a.remedies.length > 0 && panel("To allow it", null, a.remedies.map(({ place, rule }) =>
        [h("p", `Add this rule to the ${place}:`), h("code", rule)])),
      inTerminal(a),
    ];
  },
};
