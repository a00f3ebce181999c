// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/job_files.h"

#include <set>

#include "yeto/artifact/draft.h"
#include "yeto/base/log.h"
#include "yeto/config/conditions.h"
#include "yeto/config/secrets.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/spec/child_flags.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr int kLoginFetchTries = 3;  // A login node may kill it. Finished files are kept.

bool has_images(const RunRecord& record) {  // Rows may name them by URL.
  return record.check_json.find("\"image_cache_bytes\"") != std::string::npos;
}

bool has_downloads(const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  const auto is_elsewhere = [](const std::string& input) { return !Place(input).is_absolute(); };
  return is_elsewhere(spec.inputs.model) || std::ranges::any_of(spec.inputs.data, is_elsewhere) ||
         std::ranges::any_of(spec.inputs.val_data, is_elsewhere) || spec.is_rl() ||
         has_images(record);
}

Status fill_for_login(const RunPaths& paths, const RunRecord& record, const NodeSpec& spec,
                      const fs::path& folder) {
  std::string variables;
  for (const std::vector<std::string>& list : {spec.env, spec.secrets}) {
    for (const std::string& one : list) {
      variables += strf("export {}\n", shell_word(one));
    }
  }
  YETO_TRY(put_file(folder / "variables", variables, 0600));
  if (std::error_code problem; fs::exists(paths.code(), problem)) {
    YETO_TRY(artifact::copy_files(paths.code(), RunPaths{folder}.code()));
  }
  const char* role = spec.island.teaches() ? "teacher" : "rollout";
  std::string script =
      strf(". ./variables\nrm variables\nexec yeto _python -m yeto._login_fetch {} {}",
           spec.island.trains() ? "trainer" : role, has_images(record) ? "images" : "text");
  for (const std::string& flag : spec.flags) {
    script += " " + shell_word(flag);
  }
  return put_file(folder / "fetch.sh", script + "\n");
}

Status fetch_for_job(const RunPaths& paths, const RunRecord& record, int seat, const Slot& slot,
                     const std::function<bool(const std::string&)>& show) {
  HostProvider hosts(paths.known_hosts());
  SlurmProvider slurm(hosts);
  slurm.set_default_login(head_host(record));
  const NodeSpec spec = node_spec(record, seat, slot);
  const fs::path folder = paths.security() / "login-fetch";
  YETO_TRY(fill_for_login(paths, record, spec, folder));
  const auto fetch = [&] {
    return slurm.run_on_login(slot, rent_config(record).run, folder, [&](std::string text) {
      config::mask_secrets(text, spec.secrets);
      return show(text);
    });
  };
  Result<int> exit = fetch();
  for (int tries = 1; exit.value_or(0) > 128 && tries < kLoginFetchTries; ++tries) {
    show("the download was killed on the login node; continuing it\n");
    exit = fetch();
  }
  std::error_code problem;
  fs::remove_all(folder, problem);
  YETO_TRY(exit);
  if (*exit != 0) {
    return fail(ErrorCode::kSetup,
                strf("the login node could not fetch what the job needs (exit code {})", *exit),
                slot.text(),
                "fix the error above and try again; set a proxy in the file of setup=");
  }
  return Unit{};
}

}  // namespace

Status fetch_for_jobs(const RunPaths& paths, const RunRecord& record,
                      const std::function<bool(const std::string&)>& show) {
  std::set<std::pair<std::string, IslandRole>> done;
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      const Slot& slot = offer.slot;
      if (!slot.is_slurm() || !has_downloads(record) ||
          !done.emplace(slot.text(), record.spec(seat).role).second) {
        continue;
      }
      show(strf("the login node fetches packages, models and data for {}\n", slot.text()));
      Status fetched = fetch_for_job(paths, record, seat, slot, show);
      if (fetched) {
        continue;
      }
      // The run may start without this cluster, or only its head may be able to log in.
      const Error& error = fetched.error();
      if (error.code != ErrorCode::kUnreachable && error.code != ErrorCode::kPermission) {
        return fetched;
      }
      show(strf("warning: {}; its jobs will have to download for themselves\n", error.what));
    }
  }
  return Unit{};
}

bool keeps_job_snapshots(const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  return !spec.is_rl() && !exchanges_gradients(spec.exchange) && !spec.places.snapshots &&
         std::ranges::any_of(record.slurm_offers(), [&](const Slot& slot) {
           return !uploads_whole_state(record.flags, slot);
         });
}

void remove_job_files(const SlurmProvider& slurm, const RunRecord& record, bool is_down) {
  const bool keep_snapshots = !is_down && keeps_job_snapshots(record);
  for (const Slot& slot : record.slurm_offers()) {
    const Status removed = slurm.remove_files(slot, rent_config(record).run, keep_snapshots);
    if (!removed) {
      log(LogLevel::kWarn, "controller", "the run's files stay on {}: {}", slot.text(),
          removed.error().what);
    }
  }
}

}  // namespace yeto::fleet
