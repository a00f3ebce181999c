// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/overview.h"

#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/rent/ledger.h"
#include "yeto/fleet/rent/rentals.h"
#include "yeto/fleet/spec/run_settings.h"
#include "yeto/fleet/view/line_reader.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet {
namespace {

constexpr const char* kViewSchema = "yeto.view/1";

Json folder_and_status(const RunStatus& status) {
  return {{"folder", status.paths.root.string()}, {"status", try_parse_json(status_json(status))}};
}

// Adds the machines, the traffic and the events of one journal. Returns its damaged lines.
int add_journal(const std::filesystem::path& file, double now, Json& out) {
  Ledger ledger;
  int damaged = 0;
  LineReader(file).read([&](std::string_view line) {
    const std::optional<JournalEntry> entry = parse_journal_line(line);
    if (!entry) {
      ++damaged;
      return;
    }
    ledger.add(*entry);
    if (entry->kind == "traffic") {
      out["traffic"].push_back({{"ts", entry->ts}, {"usd", entry->usd}});
    } else if (entry->who >= 0) {
      out["journal"].push_back({{"ts", entry->ts},
                                {"island", entry->who},
                                {"what", entry->kind == "decision" ? entry->what : entry->kind},
                                {"reason", entry->reason}});
    }
  });
  for (const Rental& one : ledger.rentals()) {
    const auto if_known = [&](double usd) {
      return one.offer.starts_with("slurm:") ? Json() : Json(usd);
    };
    out["machines"].push_back({{"island", one.seat < 0 ? Json() : Json(one.seat)},
                               {"usd_per_h", if_known(one.usd_h)},
                               {"from", seconds(one.asked)},
                               {"to", one.gone ? Json(seconds(*one.gone)) : Json()},
                               {"usd", if_known(one.usd(from_seconds(now)))}});
  }
  return damaged;
}

}  // namespace

std::string overview_json(const RunPaths& paths) {
  const RunStatus status = read_status(paths);
  const RunLook look = look_at(paths);
  Json out = folder_and_status(status);
  out["schema"] = kViewSchema;
  out["now"] = status.checked_at;
  out["active"] = !status.over && !status.dead;
  out["heard"] = look.far ? Json(last_heard(paths)) : Json();
  out["machines"] = out["traffic"] = out["journal"] = Json::array();
  const int damaged = add_journal(paths.far().journal(), status.checked_at, out);
  out["damaged_lines"] = damaged + add_journal(paths.journal(), status.checked_at, out);
  const auto syncer = try_parse_json(read_text_file(paths.status_json()).value_or(""));
  out["syncer"] = syncer.is_object() ? syncer : Json();
  // A run stops so much below --max-cost, to pay for saving its result.
  out["reserved_usd"] = status.max_cost_usd - status.stop_at_usd;
  out["flags"] = Json::object();
  out["settings"] = Json::array();
  if (look.record) {
    for (const RunSetting& one : settings_of(*look.record)) {
      if (!one.value.empty()) {
        out["settings"].push_back(
            {{"name", one.name}, {"value", one.value}, {"is_primary", one.is_primary}});
      }
    }
    const RunSpec spec = look.record->run_spec();
    out["flags"] = {{"model", spec.inputs.model},
                    {"model-kind", spec.job.kind.model_kind},
                    {"training-mode", spec.job.kind.training_mode}};
    if (spec.places.rl) {
      out["flags"]["rl-store"] = spec.places.rl.text();
    }
  }
  if (status.max_cost_usd > 0) {
    out["flags"]["max-cost"] = strf("{}", status.max_cost_usd);
  }
  return json_line(out);
}

std::string overview_json(const std::vector<RunPaths>& runs) {
  Json listed = Json::array();
  for (const RunPaths& paths : runs) {
    listed.push_back(folder_and_status(read_status(paths)));
  }
  return json_line({{"schema", kViewSchema}, {"runs", listed}});
}

}  // namespace yeto::fleet
