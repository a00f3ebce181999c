// SPDX-License-Identifier: Apache-2.0
// The frame of the page, and where its data comes from: the file itself, or the server.

const POLL_MS = 2000;
const STALE_S = 120;

const embedded = JSON.parse(document.getElementById("content").textContent);
embedded?.runs?.forEach(prepare);
const answers = new Map(); // By URL: {value, at, error}.
const pending = new Set();
let wanted = new Map(); // What the page shows now, by URL: {polled, convert}.

function apiUrl(route, parameters) {
  const token = new URLSearchParams(location.search).get("token");
  return `api/${route}?${new URLSearchParams({ ...parameters, token })}`;
}

// The newest answer of the server. It is undefined until the first has arrived.
function ask(route, parameters, { polled = true, convert = (value) => value } = {}) {
  const url = apiUrl(route, parameters);
  wanted.set(url, { polled, convert });
  return answers.get(url);
}

async function load(url, convert) {
  pending.add(url);
  const begun = Date.now();
  let answer;
  try {
    const response = await fetch(url);
    answer = response.ok
      ? { value: convert(await response.json()), at: Date.now() }
      : { ...answers.get(url), error: await response.text() };
  } catch {
    answer = { ...answers.get(url), error: "The dashboard server does not answer." };
  }
  // A large run is asked less often, so that its server is idle most of the time.
  answers.set(url, { ...answer, due: Date.now() + Math.max(POLL_MS, 3 * (Date.now() - begun)) });
  pending.delete(url);
  render();
}

function loadWhatIsDue() {
  for (const [url, { polled, convert }] of wanted) {
    const answer = answers.get(url);
    const isDue = !answer || (polled && !document.hidden && answer.due <= Date.now());
    if (isDue && !pending.has(url)) load(url, convert);
  }
}

function topBar(title, ...aside) {
  const onclick = () => (location.hash = link({ theme: document.documentElement.dataset.theme === "dark" ? "light" : "dark" }));
  const home = embedded ? h("span.brand", "yeto") : h("a.brand", { href: "#", title: "All runs" }, "yeto");
  return h("div.top", home, title, h("div.aside", aside, h("button.theme", { onclick, "aria-label": "Switch between light and dark" })));
}

function ageLabel(run, answer) {
  const now = answer ? run.now + (Date.now() - answer.at) / 1000 : Date.now() / 1000;
  const age = run.newest_event && now - run.newest_event;
  const data = age == null ? "no events yet" : `last event ${age < 1 ? "just now" : `${duration(age)} ago`}`;
  const [tone, text] = !answer ? ["", "Snapshot"]
    : answer.error ? ["error", "Disconnected"]
    : !run.active ? ["", "Ended"] : age > STALE_S ? ["warning", "Quiet"] : ["good", "Live"];
  return h(`span.age.${tone}`, { id: "age", title: `Read on ${date(run.now)}` }, h("i.dot"), `${text} · ${data}`);
}

let currentAge = null;

// The address joins the compared runs with "/", which no folder's name has.
function comparisonControls(compared, candidates) {
  const without = (id) => link({ compare: compared.filter((one) => one !== id).join("/") || null });
  const options = candidates.filter((id) => !compared.includes(id)).map((id) => [[...compared, id].join("/"), id]);
  return [
    compared.map((id) => h("a.pill", { href: without(id), "aria-label": `Remove ${id}` }, `${id} ×`)),
    options.length > 0 && compared.length < COLORS - 1 &&
      select("Compare with", "compare", [[compared.join("/"), "Compare with…"], ...options], compared.join("/")),
  ];
}

function runPage(view, answer, controls) {
  const { run, chosen } = view;
  const tabs = [
    ["overview", "Overview", overviewTab],
    ["islands", "Islands", islandsTab],
    ["rounds", "Rounds", roundsTab],
    run.kind === "rl" && ["rl", "RL", rlTab],
    run.kind === "rl" && view.rollouts && ["rollouts", "Rollouts", rolloutsTab],
    (run.kind === "diffusion" || run.samples.length > 0) && ["samples", "Samples", samplesTab],
    run.settings.length > 0 && ["settings", "Settings", settingsTab],
    view.logs && ["logs", "Logs", logsTab],
  ].filter(Boolean);
  const [tab, , content] = tabs.find(([name]) => name === chosen.tab) ?? tabs[0];
  const has = (name) => run.axes[name] === true && view.others.every((other) => other.axes[name]);
  view.axis = axisOf([chosen.x, run.kind !== "rl" && "tokens", "steps"].find(has), run);
  const axes = Object.keys(run.axes).map((name) =>
    has(name)
      ? h("a", { href: link({ x: name }), "aria-current": name === view.axis.name }, words(name))
      : h("span", { title: `There is no data on ${name}` }, words(name)));
  const { status } = run;
  const state = status && (status.phase === "DELIVERING" && !run.active ? "TRAINING_ENDED" : stateOf(status));
  const kind = { sft: "Fine-tuning", rl: "Reinforcement learning", diffusion: "Diffusion" }[run.kind] ?? run.kind.toUpperCase();
  const notice = (level, message, next = []) => alertBox({ code: "connection", level, message, next });
  currentAge = () => ageLabel(run, answer);
  document.title = `${status?.name ?? "Run"} · Yeto`;
  return [
    h("header.bar",
      topBar(
        h("div.title", h("h1", status?.name ?? "Run"), state && pill(state, "state"),
          note([kind, run.model, plural(run.islands.length, "island")].filter(Boolean).join(" · "))),
        currentAge()),
      h("div.tools",
        h("nav", tabs.map(([name, title]) =>
          h("a", { href: link({ tab: name, island: null }), "aria-current": name === tab }, title,
            name === "overview" && run.alerts.length > 0 && h("span.count", run.alerts.length)))),
        ["overview", "islands", "rl"].includes(tab) && h("div.controls",
          h("div.segments", { role: "group", "aria-label": "Horizontal axis" }, axes),
          controls))),
    h("main", { "data-key": tab },
      h("div.alerts",
        answer?.error && notice("error", answer.error, ["What you see is the last known state"]),
        run.refresh_error && notice("warning", `The remote run cannot be reached: ${run.refresh_error}`, ["What you see is the last known state"]),
        run.read_share != null && h("p.reading", meter(run.read_share),
          `Reading the run's history (${percent(run.read_share)}). Until then, curves show a sample of it.`)),
      content(view)),
  ];
}

const plainPage = (title, content) => [h("header.bar", topBar(h("div.title", h("h1", title)))), h("main", { "data-key": title }, content)];

function exportedPage(chosen) {
  const [run, ...others] = embedded.runs;
  const logs = run.logs && ((source) => run.logs[source] ?? []);
  return runPage({ run, others, comparison: embedded.comparison, chosen, logs, rollouts: run.rollouts && (() => run.rollouts) }, null, null);
}

function livePage(chosen) {
  const failure = (answer) => answer?.error && alertBox({ code: "connection", level: "error", message: answer.error, next: [] });
  if (!chosen.run) {
    const list = ask("runs", {});
    document.title = "Runs · Yeto";
    return plainPage("All runs", [failure(list), list?.value && runList(list.value)]);
  }
  const id = { run: chosen.run };
  const answer = ask("run", id, { convert: prepare });
  if (!answer?.value) return plainPage(chosen.run, failure(answer) || empty("Loading…"));
  const logs = (source) => {
    const found = ask("logs", /^\d/.test(source) ? { ...id, island: source } : id);
    return found?.value ? found.value[source] ?? [] : found && [found.error];
  };
  const rollouts = () => {
    const found = ask("rollouts", id, { polled: false });
    return found?.value ?? found;
  };
  const compared = chosen.compare ? chosen.compare.split("/").slice(0, COLORS - 1) : [];
  const view = {
    run: answer.value,
    others: compared.flatMap((run) => ask("run", { run }, { convert: prepare })?.value ?? []),
    comparison: compared.length > 0 && ask("compare", { runs: [chosen.run, ...compared].join("/") })?.value,
    chosen,
    logs,
    rollouts,
    reloadRollouts: () => answers.delete(apiUrl("rollouts", id)) && render(),
    imageUrl: (sample) => apiUrl("image", { ...id, island: sample.island, name: sample.image, bytes: sample.bytes }),
  };
  const candidates = (ask("runs", {}, { polled: false })?.value ?? []).filter((run) => run.id !== chosen.run).map((run) => run.id);
  return runPage(view, answer, comparisonControls(compared, candidates));
}

const darkScheme = matchMedia("(prefers-color-scheme: dark)");

function render() {
  const chosen = choices();
  document.documentElement.dataset.theme = chosen.theme ?? (darkScheme.matches ? "dark" : "light");
  [wanted, currentAge] = [new Map(), null];
  patch(document.getElementById("app"), h("div", { id: "app" }, embedded ? exportedPage(chosen) : livePage(chosen)));
  for (const chart of Object.values(Chart.instances)) {
    if (!chart.canvas.isConnected) chart.destroy();
  }
  for (const canvas of document.querySelectorAll("canvas")) canvas.draw(canvas);
  for (const url of answers.keys()) {
    if (!wanted.has(url)) answers.delete(url);
  }
  loadWhatIsDue();
}

Chart.defaults.font.family = getComputedStyle(document.body).fontFamily;
Chart.defaults.font.size = 11;
addEventListener("hashchange", render);
darkScheme.addEventListener("change", render);
setInterval(() => {
  if (currentAge) patch(document.getElementById("age"), currentAge());
  loadWhatIsDue();
}, 500);
render();
