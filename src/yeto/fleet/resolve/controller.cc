// SPDX-License-Identifier: Apache-2.0
// Where the controller and the syncer run: here, on a head node, or in a Slurm job.
#include <cmath>
#include <cstdio>

#include "yeto/config/conditions.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/net/address.h"

namespace yeto::fleet {
namespace {

bool is_private(const net::Address& address) {
  int first = 0;
  int second = 0;
  const bool v4 = std::sscanf(address.host.c_str(), "%3d.%3d.", &first, &second) == 2;
  return net::is_loopback(address) || (v4 && (first == 10 || (first == 172 && second / 16 == 1) ||
                                              (first == 192 && second == 168)));
}

Status plan_controller_job(Draft& run, const std::vector<Slot>& islands) {
  const FlagValues& flags = run.flags();
  if (flags.has("controller-job") && flags.text("controller") == "auto") {
    run.set("controller", "slurm");
  }
  if (!run.record.has_controller_job()) {
    return flags.has("controller-job")
               ? fail(ErrorCode::kConflict, "--controller-job needs --controller slurm", "",
                      "add that flag, or remove this one")
               : Status();
  }
  const auto is_job_here = [](const Slot& slot) { return slot.is_slurm() && !slot.has("login"); };
  if (!std::ranges::all_of(islands, is_job_here) || flags.integer("external-learners") > 0 ||
      flags.has("syncer-public-addr")) {
    return fail(ErrorCode::kConflict,
                "--controller slurm takes only slurm: islands without login=, and no "
                "--external-learners or --syncer-public-addr",
                "the controller moves between compute nodes",
                "launch on the cluster's login node, or use --controller local");
  }
  YETO_ASSIGN(Slot job, parse_controller_job(flags.text("controller-job", "slurm:2xcpu")));
  for (const char* name : {"account", "cluster", "dir", "setup"}) {
    if (islands.front().has(name)) {
      job.options.insert({name, islands.front().options.at(name)});
    }
  }
  run.set("controller-job", job.text());
  return Unit{};
}

}  // namespace

Result<Slot> parse_controller_job(const std::string& text) {
  constexpr const char* kExample = "for example: 'slurm:4xcpu@serial[account=lab,time=1-0]'";
  const FleetParse parsed = parse_fleet(text);
  if (!parsed.errors.empty()) {
    const std::string& what = parsed.errors.front().what;
    return fail(parsed.errors.front().code, "--controller-job:" + what.substr(what.find(':') + 1),
                text, kExample);
  }
  const Slot& slot = parsed.fleet.slots.front();
  if (parsed.fleet.slots.size() > 1 || !slot.is_slurm() || slot.nodes > 1 || !slot.others.empty() ||
      slot.has("login")) {
    return fail(ErrorCode::kConflict,
                "--controller-job takes one job on one node, without login=", text, kExample);
  }
  return slot;
}

Status place_controller(Draft& run) {
  const RunRecord& record = run.record;
  const FlagValues& flags = record.flags;
  const std::vector<Slot> choices = all_machines(record);
  if (flags.text("controller") == "head" && flags.text("syncer-region") == "auto" &&
      !choices.empty() && !choices.front().hosts.empty()) {
    run.set("syncer-region", "ssh:" + choices.front().hosts.front());
  }
  const std::string place = flags.text("syncer-region");
  const bool far = place != "auto" && place != "local";
  YETO_TRY(plan_controller_job(run, choices));
  if (flags.text("controller") == "auto") {
    run.set("controller", far ? "head" : "local");
  }
  if (far != record.has_head()) {
    return fail(ErrorCode::kConflict,
                strf("--controller {} and --syncer-region {} exclude each other",
                     flags.text("controller"), place),
                "", "the controller always runs on the syncer's machine: remove --controller");
  }
  if (far && (std::ranges::count(choices, "local", &Slot::cloud) > 0 || flags.has("signing-key"))) {
    return fail(
        ErrorCode::kConflict, "a run with a head node cannot use local: islands or --signing-key",
        "", "add this machine with yeto join and sign with yeto sign, or use --controller local");
  }
  const auto address = net::parse_address(flags.text("syncer-public-addr"));
  const bool rented_head = far && head_offer(record).slot.is_rented();
  if (!clouds_of(record).empty() && (address ? is_private(*address) : !rented_head)) {
    return fail(
        ErrorCode::kCloudRule, "rented machines could not reach the syncer", "",
        "set a public --syncer-public-addr HOST:PORT, or run the syncer on a rented head node");
  }
  if (rented_head && choices.empty()) {
    return fail(
        ErrorCode::kConflict, "a rented head node would be billed while no island joins", "",
        "launch on a machine that the islands can reach, or name one: --syncer-region ssh:HOST");
  }
  if (rented_head && flags.text("control-store").starts_with('/')) {
    return fail(ErrorCode::kConflict,
                "a rented head node cannot use a local folder as --control-store", "",
                "use a bucket, such as s3://bucket/runs");
  }
  if (rented_head && std::ranges::count(choices, "ssh", &Slot::cloud) > 0) {
    return fail(ErrorCode::kConflict, "a rented head node cannot log in to ssh: islands", "",
                "add them with yeto join, or make one of them the head: --syncer-region ssh:HOST");
  }
  if (rented_head && !record.slurm_offers().empty()) {
    return fail(ErrorCode::kConflict, "a rented head node cannot submit Slurm jobs", "",
                "use --controller local, with a --syncer-public-addr that all islands reach");
  }
  return Unit{};
}

void size_controller_job(Draft& run) {
  constexpr double kValuesInDefaultMemory = 1e7;
  Result<Slot> job = parse_controller_job(run.flags().text("controller-job"));
  if (!job || !run.record.has_controller_job()) {
    return;
  }
  if (const auto& workload = run.facts.workload;
      workload && workload->exchange.values > kValuesInDefaultMemory) {
    job->options.insert({"mem", {strf("{:.0f}", std::ceil(workload->syncer_bytes() / 1e9)), {}}});
  }
  run.set("controller-job", job->text());
  run.notes.push_back("the controller and the syncer run in the job " + job->text());
  if (Place(run.record.output).is_remote()) {
    run.notes.emplace_back(
        "if that job cannot reach --output, --resume-run uploads the result from here");
  }
}

}  // namespace yeto::fleet
