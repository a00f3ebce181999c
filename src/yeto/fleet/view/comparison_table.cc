// SPDX-License-Identifier: Apache-2.0
// The words and cells of a comparison. The text and the JSON have the same ones.
#include <algorithm>
#include <cmath>
#include <set>

#include "yeto/base/words.h"
#include "yeto/fleet/run/json_fields_impl.h"
#include "yeto/fleet/view/comparison.h"
#include "yeto/fleet/view/run_table.h"
#include "yeto/fleet/view/table.h"

namespace yeto::fleet {
namespace {

constexpr std::size_t kSettingWidthMax = 32;
constexpr std::size_t kPipeColumns = 100;

struct VerdictWords {
  const char* name;
  const char* meaning = "";  // For the note below the table.
};

VerdictWords words_of(RunVerdict verdict) {
  switch (verdict) {
    case RunVerdict::kBest:
      return {"best"};
    case RunVerdict::kWithinNoise:
      return {"within noise", "the interval includes 0, or the scores differ by 1 % at most"};
    case RunVerdict::kWorse:
      return {"worse"};
    case RunVerdict::kOtherRows:
      return {"other rows", "the runs held out different rows, or tokenized them differently"};
    case RunVerdict::kOtherMetric:
      return {"other metric",
              "the runs have different metrics, losses, reference models or reward functions; to "
              "score their results in one way, run yeto eval NAME OTHER --data FILE"};
    case RunVerdict::kNoRowScores:
      return {"no row scores", "the result has only a mean score, and none by row"};
    case RunVerdict::kDiverged:
      return {"diverged", "the loss became NaN or infinite"};
    case RunVerdict::kUnfinished:
      return {"unfinished", "a score is that of the newest evaluation"};
    case RunVerdict::kNoResult:
      return {"no result", "the run delivered no weights; yeto status NAME says why"};
    case RunVerdict::kNoScore:
      break;
  }
  return {"no score", "the result was not evaluated; that needs --val-rows or --val-data"};
}

struct ComparisonColumn {
  std::string title;
  std::string group;  // run, score, setting or course
  bool is_number = false;
  std::vector<std::string> cells = {};
};

std::string verdict_cell(const ComparedRun& run) {
  const std::string name = words_of(run.verdict).name;
  if (!run.is_worse_than_start || run.verdict == RunVerdict::kDiverged) {
    return name;
  }
  return run.verdict == RunVerdict::kWorse ? "worse than start" : name + ", worse than start";
}

std::string interval_cell(const ComparedRun& run) {
  const std::optional<artifact::Estimate>& change = run.against_best;
  return change && change->low && change->high
             ? strf("{:+.4f} to {:+.4f}", *change->low, *change->high)
             : "-";
}

std::string version_name(const ComparedRun& run) {
  const RunStatus& status = run.status;
  const bool has_result = !status.artifact.empty() || status.heldout.is_of_result;
  return !has_result ? "" : status.delivered_best ? "best" : "last";
}

std::string version_cell(const ComparedRun& run) {
  const std::string name = version_name(run);
  const std::optional<std::int64_t> step = run.status.heldout.step;
  return name.empty() ? "-"
         : step       ? strf("{} ({} {})", name, run.status.rl ? "round" : "step", *step)
                      : name;
}

std::string state_cell(const ComparedRun& run) {
  const RunStatus& status = run.status;
  if (status.dead) {
    return status.phase;
  }
  return status.over || !status.progress
             ? status.shown_state()
             : strf("{} {:.0f}%", status.state, std::floor(100 * *status.progress + 1e-6));
}

// Long values lose the beginning that they share, and then their end.
void shorten_cells(std::vector<std::string>& cells) {
  std::optional<std::string> shared;
  std::size_t longest = 0;
  for (std::string& cell : cells) {
    std::ranges::replace(cell, '\n', ' ');
    longest = std::max(longest, cell.size());
    if (cell != "-") {
      shared = shared.value_or(cell);
      shared->erase(std::ranges::mismatch(*shared, cell).in1, shared->end());
    }
  }
  const std::size_t word = longest > kSettingWidthMax ? shared->find_last_of("/ ,") : 0;
  for (std::string& cell : cells) {
    if (cell != "-" && word != std::string::npos && word > 3) {
      cell = "..." + cell.substr(word);
    }
    if (cell.size() > kSettingWidthMax) {
      std::size_t head = kSettingWidthMax / 2 - 3, tail = cell.size() - kSettingWidthMax / 2;
      const auto is_inside_character = [&](std::size_t at) { return (cell[at] & 0xC0) == 0x80; };
      while (head > 0 && is_inside_character(head)) {
        --head;
      }
      while (is_inside_character(tail)) {
        ++tail;
      }
      cell.replace(head, tail - head, "...");
    }
  }
}

// Empty unless all scores are of one metric.
std::string only_metric(const Comparison& comparison) {
  std::set<std::string> metrics;
  for (const ComparedRun& run : comparison.runs) {
    metrics.insert(run.metric);
  }
  metrics.erase("");
  return metrics.size() == 1 ? *metrics.begin() : "";
}

std::vector<ComparisonColumn> columns_of(const Comparison& comparison) {
  std::vector<ComparisonColumn> out;
  const auto add = [&](ComparisonColumn column, const auto& cell) {
    for (const ComparedRun& run : comparison.runs) {
      column.cells.push_back(cell(run));
    }
    out.push_back(std::move(column));
  };
  using Run = const ComparedRun&;
  const std::string metric = only_metric(comparison);
  add({"Run", "run"}, [](Run run) { return run.name; });
  if (metric.empty()) {
    add({"Metric", "score"}, [](Run run) { return run.metric.empty() ? "-" : run.metric; });
  }
  add({"Start", "score", true}, [](Run run) { return score_cell(run.start); });
  add({metric.empty() ? "Score" : metric, "score", true},
      [](Run run) { return score_cell(run.score); });
  add({"Vs best (95 %)", "score", true}, interval_cell);
  add({"Verdict", "score"}, verdict_cell);
  for (const std::string& name : comparison.differing) {
    add({"--" + name, "setting"}, [&](Run run) {
      const RunSetting* const setting = run.setting(name);
      return setting == nullptr || setting->value.empty() ? "-" : setting->value;
    });
    shorten_cells(out.back().cells);
  }
  add({"Delivered", "course"}, version_cell);
  add({"State", "course"}, state_cell);
  add({"Time", "course", true},
      [](Run run) { return run.seconds ? human_seconds(*run.seconds) : "-"; });
  add({"Cost", "course", true},
      [](Run run) { return run.status.spent_usd ? strf("${:.2f}", *run.status.spent_usd) : "-"; });
  return out;
}

const ComparedRun* best_run(const Comparison& comparison) {
  const auto found = std::ranges::find(comparison.runs, RunVerdict::kBest, &ComparedRun::verdict);
  return found == comparison.runs.end() ? nullptr : &*found;
}

std::string conclusion_of(const Comparison& comparison) {
  const std::vector<ComparedRun>& runs = comparison.runs;
  const ComparedRun* const best = best_run(comparison);
  if (best == nullptr) {
    return "There is no winner, because no two results have scores for the same rows and metric.";
  }
  const auto ranked = std::ranges::count_if(runs, &ComparedRun::is_ranked);
  const std::string rank = ranked == std::ssize(runs) && ranked > 1 ? "the best run"
                           : ranked > 1 ? strf("the best of the {} runs that can be ranked", ranked)
                                        : "the only run that can be ranked";
  std::string out =
      strf("{} is {}, with a held-out {} of {:.4f}{}.", best->name, rank, best->metric,
           *best->score, best->is_worse_than_start ? ", but it is worse than its start" : "");
  std::string close;
  for (const ComparedRun& run : runs) {
    close += run.verdict == RunVerdict::kWithinNoise ? ", " + run.name : "";
  }
  return close.empty() ? out : strf("{} Within noise of it: {}.", out, close.substr(2));
}

std::vector<std::string> notes_of(const Comparison& comparison) {
  std::vector<std::string> out;
  std::set<RunVerdict> verdicts;
  std::set<std::string> replaced;
  for (const ComparedRun& run : comparison.runs) {
    verdicts.insert(run.verdict);
    if (run.metric != run.status.heldout.metric) {
      replaced.insert(run.metric);
    }
  }
  for (const std::string& metric : replaced) {
    out.push_back(
        strf("The runs select their best version by different metrics or scales, so they are "
             "compared by {}.",
             metric));
  }
  for (const RunVerdict verdict : verdicts) {
    if (const VerdictWords words = words_of(verdict); *words.meaning != '\0') {
      out.push_back(strf("\"{}\": {}.", words.name, words.meaning));
    }
  }
  if (verdicts.contains(RunVerdict::kWorse) || verdicts.contains(RunVerdict::kWithinNoise)) {
    out.emplace_back("The intervals cover the choice of held-out rows, not the choice of seed.");
  }
  return out;
}

std::size_t width_of(const ComparisonColumn& column) {
  std::size_t out = column.title.size();
  for (const std::string& cell : column.cells) {
    out = std::max(out, cell.size());
  }
  return out + 2;
}

void append_column(Table& table, const ComparisonColumn& column) {
  table.resize(column.cells.size() + 1);
  std::string& title = table.front().emplace_back(column.title);
  if (column.group != "setting") {
    std::ranges::transform(title, title.begin(), ::toupper);
  }
  for (std::size_t row = 0; row < column.cells.size(); ++row) {
    table[row + 1].push_back(column.cells[row]);
  }
}

Json compared_run_json(const ComparedRun& run, const std::vector<std::string>& differing) {
  const RunStatus& status = run.status;
  Json out = {{"name", run.name}, {"folder", status.paths.root.string()}};
  YETO_PUT_FIELDS(out, status, run_id, state, finished_early, exit, spent_usd);
  YETO_PUT_FIELDS(out, run, seconds, metric, score, start);
  out["scales"] = run.scales;
  out["difference"] = out["interval"] = nullptr;
  if (const std::optional<artifact::Estimate>& change = run.against_best) {
    out["difference"] = change->value;
    if (change->low && change->high) {
      out["interval"] = Json::array({*change->low, *change->high});
    }
  }
  out["verdict"] = words_of(run.verdict).name;
  out["worse_than_start"] = run.is_worse_than_start;
  out["version"] = or_null(version_name(run));
  out["step"] = or_null(status.heldout.step);
  out["settings"] = Json::object();
  for (const std::string& name : differing) {
    const RunSetting* const setting = run.setting(name);
    out["settings"][name] = or_null(setting != nullptr ? setting->value : "");
  }
  return out;
}

}  // namespace

std::string comparison_text(const Comparison& comparison, std::size_t columns) {
  const std::size_t limit = columns > 0 ? columns : kPipeColumns;
  const std::vector<ComparisonColumn> all = columns_of(comparison);
  std::map<std::string, std::size_t> group_widths;
  for (const ComparisonColumn& column : all) {
    group_widths[column.group] += width_of(column);
  }
  // Each table begins with the names. A group of columns is split only if it fits no table.
  std::vector<Table> tables;
  std::size_t used = 0;
  for (std::size_t i = 1; i < all.size(); ++i) {
    const bool begins_group = all[i].group != all[i - 1].group;
    const std::size_t needed = begins_group ? group_widths[all[i].group] : width_of(all[i]);
    if (tables.empty() || used + needed > limit + 2) {
      append_column(tables.emplace_back(), all.front());
      used = width_of(all.front());
    }
    append_column(tables.back(), all[i]);
    used += width_of(all[i]);
  }
  std::string out, sentences = conclusion_of(comparison) + "\n";
  for (const Table& table : tables) {
    out += table_text(table) + "\n";
  }
  for (const std::string& note : notes_of(comparison)) {
    sentences += note + "\n";
  }
  return out + wrap_lines(sentences, limit, 2, "\n");
}

std::string comparison_json(const Comparison& comparison) {
  const ComparedRun* const best = best_run(comparison);
  Json out = {{"schema", "yeto.compare/1"},
              {"best", best != nullptr ? Json(best->name) : Json()},
              {"conclusion", conclusion_of(comparison)},
              {"notes", notes_of(comparison)},
              {"runs", Json::array()}};
  for (const ComparedRun& run : comparison.runs) {
    out["runs"].push_back(compared_run_json(run, comparison.differing));
  }
  for (const ComparisonColumn& column : columns_of(comparison)) {
    Json& one = out["columns"].emplace_back();
    YETO_PUT_FIELDS(one, column, title, group, is_number, cells);
  }
  out["text"] = comparison_text(comparison, 0);
  return json_document(out);
}

}  // namespace yeto::fleet
