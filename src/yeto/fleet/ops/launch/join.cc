// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/join.h"

#include <unistd.h>

#include "yeto/base/rng.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/node/join_folder.h"
#include "yeto/fleet/resolve/resolve.h"
#include "yeto/fleet/spec/island_rules.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/net/proxy.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

Result<std::string> relay_of(const RunPaths& paths, const RunRecord& record) {
  if (record.has_head()) {
    return Follower(paths, record).relay_address().map(&net::Address::text);
  }
  YETO_ASSIGN(const std::string address, read_text_file(paths.relay_address()));
  std::array<char, 256> host{};
  ::gethostname(host.data(), host.size() - 1);
  return address.starts_with(':') ? host.data() + address : address;
}

Result<Slot> own_devices(const std::string& shape) {
  if (shape == "auto") {
    return probe_host({.cloud = "local"}, 0).and_then(slot_of);
  }
  const std::string text = "local:1x" + shape;
  const FleetParse parsed = parse_fleet(text);
  const auto errors = parsed.errors.empty() ? launch_refusals(parsed.fleet, text) : parsed.errors;
  if (!errors.empty()) {
    return fail(errors.front().code, errors.front().what, shape,
                "write COUNTxGPU, such as 2xrtx-4090, 8x910b, 1xapple or 8xcpu");
  }
  return parsed.fleet.slots.front();
}

// What this machine offers. The run's own flags fill in what it leaves open.
Result<Slot> own_slot(const FlagValues& flags) {
  YETO_ASSIGN(Slot slot, own_devices(flags.text("gpu")));
  if (const std::string backend = flags.text("backend", "auto"); backend != "auto") {
    if (slot.option("backend", backend) != backend) {
      return fail(ErrorCode::kConflict, "--backend contradicts backend= in --gpu", "",
                  "remove one of them");
    }
    slot.options["backend"].value = backend;
  }
  return slot;
}

// Asks first what the run would want, so that a machine which cannot do it keeps its ticket.
Result<Joined> join_checked(const NodeOptions& options, bool only_looks) {
  const Result<NodeSpec> spec = look_at_run(options);
  if (spec) {
    RunRecord asked;
    asked.flags = config::parse_line(config::kLearner, spec->flags).values;
    YETO_TRY(check_island_options(asked.flags, *options.offered));
    if (const auto refusal = IslandRules(asked.flags).refusal(*options.offered)) {
      return fail(refusal->code, refusal->what, options.offered->text(), refusal->hints.front());
    }
  }
  // Only enrolling tells why a ticket is refused.
  if (only_looks || (!spec && spec.error().code != ErrorCode::kRefused)) {
    return spec.map([](const NodeSpec& plan) { return Joined{0, plan}; });
  }
  return run_node(options).map([](int exit) { return Joined{exit, {}}; });
}

}  // namespace

Status check_join_flags(const FlagValues& flags) {
  const bool issues = flags.on("issue");
  for (const FlagName flag : issues ? std::vector<FlagName>{"gpu", "backend", "max-hours",
                                                            "workdir", "dry-run", "data", "name"}
                                    : std::vector<FlagName>{"expires", "seats", "uses"}) {
    if (flags.given(flag)) {
      return fail(ErrorCode::kConflict,
                  strf("--{} cannot be used {} --issue", flag, issues ? "with" : "without"), "",
                  "remove the flag");
    }
  }
  return Unit{};
}

Result<std::vector<Ticket>> issue_tickets(const RunPaths& paths, const FlagValues& flags) {
  const RunLook run = look_at(paths);
  if (!run.record || run.is_over() || run.record->flags.integer("external-learners") == 0) {
    return fail(
        ErrorCode::kConflict,
        strf("run {} {}", run.name, run.is_over() ? "is over" : "accepts no external islands"), "",
        "launch with --external-learners N");
  }
  YETO_ASSIGN(const std::string relay, relay_of(paths, *run.record));
  std::vector<Ticket> out(static_cast<std::size_t>(flags.integer("seats")));
  for (Ticket& ticket : out) {
    const NodePlace any{kAnySeat, static_cast<int>(random_u64() >> 33),
                        static_cast<int>(flags.integer("uses")) - 1};
    YETO_ASSIGN(ticket,
                issue_ticket(paths, run.run_id, any, static_cast<long>(flags.number("expires"))));
    ticket.relay = relay;
  }
  return out;
}

Result<Joined> join_run(const Ticket& ticket, const FlagValues& flags, const Context& context,
                        std::function<Urgency()> urgency) {
  YETO_ASSIGN(const Slot slot, own_slot(flags));
  ::setenv(net::kUseProxyVariable, "1", 1);
  YETO_TRY(net::parse_address(ticket.relay).and_then(net::proxy_for));
  const Nanos end = monotonic_now() + from_seconds(3600 * flags.number("max-hours", 1e5));
  const fs::path below = fs::absolute(flags.text("workdir", (yeto_home() / "nodes").string()));
  std::error_code problem;
  const fs::path copies = flags.has("data") ? fs::canonical(flags.text("data"), problem) : "";
  if (problem) {
    return fail(ErrorCode::kNotFound, "--data: " + problem.message(), flags.text("data"),
                "remove the flag to download the data from the run");
  }
  YETO_ASSIGN(JoinFolder folder, JoinFolder::enter(below, ticket));
  const auto must_leave = [&] { return context.interrupted() || monotonic_now() > end; };
  const NodeOptions options{ticket,     context.version,    slot,   false,
                            must_leave, flags.text("name"), copies, std::move(urgency)};
  Result<Joined> joined = join_checked(options, flags.on("dry-run"));
  if (folder.leave() && !flags.on("dry-run")) {
    context.say(
        strf("to return to the run, repeat this command; otherwise delete {}, which has this "
             "machine's key, downloads and snapshot\n",
             folder.path().string()));
  }
  return joined;
}

}  // namespace yeto::fleet::ops
