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

// Fails with kCloudRule if the job exceeds a partition's `TIME_LIMIT|MIN_NODES-MAX_NODES`.
Status check_partition_limits(const Slot& slot, const std::string& partition,
                              std::string_view limits);
// Makes this machine's SLURM_CLUSTERS the slot's `cluster=`, so that later commands find its jobs.
Status take_default_cluster(Slot& slot);

// Batch jobs that share a name, and of which Slurm runs one at a time.
struct JobChain {
  Slot slot;
  std::string run_name;
  std::string name;
};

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

  // Removes what the jobs of a run have passed on to each other.
  Status remove_files(const Slot& slot, const std::string& run_name, bool keep_snapshots) const;

  // Copies the folder to the login node, runs its fetch.sh there in the environment of the run's
  // jobs, and returns the exit code. `show` gets the output, and cancels by returning false.
  Result<int> run_on_login(const Slot& slot, const std::string& run_name,
                           const std::filesystem::path& folder,
                           const std::function<bool(const std::string&)>& show) const;

  // Adds a job, unless one is waiting already. It runs `command` in the folder of `log`.
  Status extend(const JobChain& chain, const std::vector<std::string>& command,
                const std::filesystem::path& log) const;
  // Such as "Slurm job 7: PENDING (Priority)", for the oldest job. Empty if there is none.
  Result<std::string> describe(const JobChain& chain) const;
  Status cancel_waiting(const JobChain& chain) const;
  Status cancel_all(const JobChain& chain) const;

 private:
  Result<std::string> run(const Machine& machine, std::string_view script) const;
  Result<std::string> run_for(const JobChain& chain, std::string_view script) const;
  Result<std::string> sbatch(const Machine& machine, const std::string& batch_script,
                             std::string_view options) const;
  Status check_partition(const Slot& slot, const std::string& test_output) const;
  Result<std::vector<SlurmJob>> jobs(const Slot& slot) const;

  HostProvider& hosts_;
  std::string default_login_;
  Mutex mutex_;
  std::map<std::string, std::string> reasons_ YETO_GUARDED_BY(mutex_);  // Until they are read.
};

}  // namespace yeto::fleet
