// SPDX-License-Identifier: Apache-2.0
// The timeline: one lane for each island.

const LANE_STATES = {
  booting: "Booting",
  training: "Training",
  generating: "Generating",
  waiting: "Waiting",
  preempted: "Preempted",
  down: "Down",
  silent: "No data",
};

const islandStatus = (run, id) => run.status?.islands.find((one) => one.id === id) ?? {};

function lane(run, island) {
  const x = (ts) => +((1000 * (ts - run.start)) / (run.end - run.start || 1)).toFixed(2);
  const box = (from, to, height) => `M${x(from)} 100H${x(to)}v${-height.toFixed(0)}H${x(from)}z`;
  const span = ([from, to, state, reason]) =>
    h(
      `rect.${state}`,
      { x: x(from), width: Math.max(2, x(to) - x(from)), height: 100 },
      h("title", `${LANE_STATES[state]} from ${clock(from)} for ${duration(to - from)}${reason && `: ${reason}`}`),
    );
  // Waits are too short and too many to draw, so their share of the time is drawn as a height.
  const { since, ts, gaps, values } = island.series;
  const heights = (times = []) => times.map((seconds, i) => {
    const share = Math.min(1, seconds / (ts[i] - since[i]) || 0);
    return share < 0.1 ? "" : box(since[i], ts[i], 100 * share);
  }).join("");
  const work = islandStatus(run, island.id).role === "rollout" ? "generating" : "training";
  const holes = gaps.filter((i) => i > 0).map((i) => box(ts[i - 1], since[i], 100));
  return h(
    "svg.lane",
    { viewBox: "0 0 1000 100", preserveAspectRatio: "none", "data-island": island.id },
    island.lane.filter((one) => one[2] === "training").map(([from, to]) => span([from, to, work, ""])),
    h("path.generating", { d: heights(values.generated_s?.map((seconds, i) => seconds + values.waited_s[i])) }),
    h("path.waiting", { d: heights(values.waited_s) }),
    h("path.silent", { d: holes.join("") }),
    island.lane.filter((one) => one[2] !== "training").map(span),
  );
}

function timelineCard(run, islands) {
  if (!islands.some((island) => island.lane.length)) return null;
  const length = run.end - run.start;
  const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21600, 43200];
  const step = steps.find((one) => length / one < 5) ?? 86400 * Math.ceil(length / 5 / 86400);
  const ticks = Array.from({ length: Math.floor((0.94 * length) / step) + 1 }, (_, i) =>
    h("span", { style: `left:${(100 * i * step) / length}%` }, i ? duration(i * step) : "Start"),
  );
  const legend = Object.entries(LANE_STATES).filter(([state]) => state !== "generating" || run.kind === "rl")
    .map(([state, name]) => h("span", h(`i.${state}`), name));
  const rows = islands.map((island) => [
    h(
      "a",
      { href: link({ tab: "islands", island: island.id }) },
      `${{ rollout: "Rollout", teacher: "Teacher" }[islandStatus(run, island.id).role] ?? "Island"} ${island.id}`,
    ),
    lane(run, island),
  ]);
  return card(
    "Timeline",
    h("div.legend", legend),
    h(`div.lanes.${islands.length > 16 ? "dense" : ""}`, rows, h("span"), h("div.ticks", ticks)),
  );
}
