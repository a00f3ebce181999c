// SPDX-License-Identifier: Apache-2.0
// SlurmProvider: each attempt of an island is one batch job. Slurm's commands run on this machine,
// or by SSH on the slot's `login=`. A job is submitted on hold and released once its files are in
// place, so one whose submission went unanswered never runs. Thread-safe.
#pragma once

#include <map>

#include "yeto/base/thread.h"
#include "yeto/fleet/providers/hosts.h"

namespace yeto::fleet {

struct SlurmJob {
  std::string id;
  std::string name;  // MachineName::text()
  Presence presence = Presence::kUnknown;
  std::string reason;
  std::optional<double> submitted_at;
};

// Yeto's jobs among lines of `ID|STATE|SUBMIT_TIME|NAME|REASON`.
std::vector<SlurmJob> parse_squeue(std::string_view text);
// The id in the output of `sbatch --parsable`, which a site may surround with messages.
std::optional<std::string> parse_job_id(std::string_view text);
// For the output of a failed sbatch: kCloudRule if the job is refused for good, kNoCapacity if for
// now, and kUnreachable if it may have been submitted.
Error sbatch_error(std::string_view text);

class SlurmProvider : public Provider {
 public:
  explicit SlurmProvider(HostProvider& hosts) : hosts_(hosts) {}

  // The login host of slots that name none. Call it before anything else.
  void set_default_login(std::string host) { default_login_ = std::move(host); }

  Status check(const Slot& slot) override;
  Result<Machine> create(const Machine& wanted) override;
  Result<std::vector<Machine>> find(const Slot& slot, const std::string& prefix) override;
  Status start(const Machine& machine, const std::filesystem::path& folder) override;
  Result<Presence> observe(const Machine& machine) override;
  std::string queue_reason(const Machine& machine) override;
  Status terminate(const Machine& machine) override;
  Result<std::string> log(const Machine& machine) override;
  void cancel() override { hosts_.cancel(); }

  // Removes the snapshots and caches that the jobs of a run have passed on to each other.
  Status remove_files(const Slot& slot, const std::string& run_name) const;

 private:
  Result<std::string> run(const Machine& machine, std::string_view script) const;
  Result<std::string> sbatch(const Machine& machine, std::string_view options) const;
  Result<std::vector<SlurmJob>> jobs(const Slot& slot) const;

  HostProvider& hosts_;
  std::string default_login_;
  Mutex mutex_;
  std::map<std::string, std::string> reasons_ YETO_GUARDED_BY(mutex_);  // Until they are read.
};

}  // namespace yeto::fleet
