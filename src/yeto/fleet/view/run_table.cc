// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/run_table.h"

#include <algorithm>
#include <cctype>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/fleet/view/table.h"

namespace yeto::fleet {
namespace {

TableRow run_row(const RunStatus& run, bool in_images) {
  const auto live = std::ranges::count(run.islands, "RUNNING", &IslandStatus::state);
  return {run.name,
          run.shown_state(),
          run.phase.empty() ? "-" : run.phase,
          run.age_s ? human_seconds(*run.age_s) : "-",
          strf("{}/{}", live, run.islands.size()),
          strf("{}/{}", number_cell(run.global_step), number_cell(run.total_steps)),
          number_cell(run.loss, 4),
          run.images_per_s ? number_cell(run.images_per_s, 2) + (in_images ? "" : " images")
                           : number_cell(in_images ? std::nullopt : run.tokens_per_s, 0),
          number_cell(run.usd_h, 2),
          number_cell(run.spent_usd, 2),
          run.progress ? strf("{:.0f}%", std::floor(100 * *run.progress + 1e-6)) : "-",
          run.eta_s ? human_seconds(*run.eta_s) : "-"};
}

}  // namespace

std::string number_cell(const std::optional<std::int64_t>& value) {
  return value ? strf("{}", *value) : "-";
}
std::string number_cell(const std::optional<double>& value, int digits) {
  return value ? strf("{:.{}f}", *value, digits) : "-";
}
std::string score_cell(const std::optional<double>& score) {
  return std::isfinite(score.value_or(0)) ? number_cell(score, 4) : "NaN";
}

std::string runs_table(const std::vector<RunStatus>& runs) {
  const bool in_images = !runs.empty() && std::ranges::all_of(runs, &RunStatus::counts_images);
  Table rows = {{"NAME", "STATE", "PHASE", "AGE", "ISLANDS", "STEP", "LOSS",
                 in_images ? "IMAGES/S" : "TOKENS/S", "$/H", "SPENT", "PROGRESS", "ETA"}};
  decltype(RunStatus::headline) columns;
  for (const RunStatus& run : runs) {
    rows.push_back(run_row(run, in_images));
    if (std::ranges::count(runs, run.name, &RunStatus::name) > 1) {
      rows.back().front() = run.paths.root.filename();  // Commands take this name too.
    }
    columns.insert(run.headline.begin(), run.headline.end());
  }
  if (std::ranges::any_of(runs, [](const auto& run) { return run.heldout.score().has_value(); })) {
    rows.front().emplace_back("HELD-OUT");
    for (std::size_t i = 0; i < runs.size(); ++i) {
      const Heldout& heldout = runs[i].heldout;
      const bool is_named = heldout.score() && heldout.metric != artifact::kLossMetric;
      rows[i + 1].push_back(score_cell(heldout.score()) + (is_named ? " " + heldout.metric : ""));
    }
  }
  for (const auto& [name, _] : columns) {
    std::ranges::transform(name, std::back_inserter(rows.front().emplace_back()), ::toupper);
    for (std::size_t i = 0; i < runs.size(); ++i) {
      rows[i + 1].push_back(
          runs[i].headline.contains(name) ? number_cell(runs[i].headline.at(name), 3) : "-");
    }
  }
  return table_text(rows);
}

}  // namespace yeto::fleet
