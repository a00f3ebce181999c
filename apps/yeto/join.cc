// SPDX-License-Identifier: Apache-2.0
// `yeto join`: tickets for a run, and a machine that comes with one. `yeto _node`: the same daemon
// on a machine that the run has got by itself.
#include <signal.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>
#include <iostream>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/capture.h"
#include "yeto/base/rng.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/node/node.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;

Result<std::string> relay_of(const RunLook& run) {
  if (run.record->has_head()) {
    YETO_ASSIGN(const net::Address address,
                fleet::Follower(run.paths, *run.record).relay_address());
    return address.text();
  }
  YETO_ASSIGN(const std::string address, read_text_file(run.paths.relay_address()));
  std::array<char, 256> host{};
  ::gethostname(host.data(), host.size() - 1);
  return address.starts_with(':') ? host.data() + address : address;
}

Result<int> issue(const VerbLine& line) {
  YETO_ASSIGN(const fleet::RunPaths paths, open_registry().find(line.name));
  const RunLook run = look_at(paths);
  if (!run.record || run.is_over() || run.record->flags.integer("external-learners") == 0) {
    return fail(ErrorCode::kConflict,
                strf("run {} {}", run.name, run.is_over() ? "is over" : "has no seat for it"), "",
                "launch with --external-learners N");
  }
  const double hours = line.values.number("expires") / 3600;
  const auto uses = static_cast<int>(line.values.integer("uses"));
  YETO_ASSIGN(const std::string relay, relay_of(run));
  for (std::int64_t made = 0; made < line.values.integer("seats"); ++made) {
    const fleet::NodePlace any{fleet::kAnySeat, static_cast<int>(random_u64() >> 33), uses - 1};
    YETO_ASSIGN(fleet::Ticket ticket,
                fleet::issue_ticket(paths, run.run_id, any, static_cast<long>(3600 * hours)));
    ticket.relay = relay;
    std::puts(fleet::encode(ticket).c_str());
  }
  std::fputs(strf("a machine that reaches {} can use a line {} within {:g} h: yeto join @FILE\n"
                  "it gets the run's model and rows; keep the ticket as you keep a password\n",
                  relay, uses == 1 ? "once" : strf("{} times", uses), hours)
                 .c_str(),
             stderr);
  return 0;
}

Result<fleet::Ticket> read_ticket(const std::string& word) {
  std::string text = word;
  if (word == "-") {
    std::getline(std::cin, text);
  } else if (word.starts_with('@')) {
    YETO_ASSIGN(text, read_text_file(word.substr(1), 1 << 16));
  }
  return fleet::decode_ticket(text);
}

Result<fleet::Slot> own_slot(const std::string& shape) {
  if (shape == "auto") {
    YETO_ASSIGN(const Captured probed, run_captured({"sh", "-c", fleet::kProbeScript}));
    return fleet::parse_hardware(probed.out).and_then(fleet::slot_of);
  }
  const std::string text = "local:1x" + shape;
  const fleet::FleetParse parsed = fleet::parse_fleet(text);
  const auto errors =
      parsed.errors.empty() ? fleet::launch_refusals(parsed.fleet, text) : parsed.errors;
  if (!errors.empty()) {
    return fail(errors.front().code, errors.front().what, shape,
                "write COUNTxCARD, such as 2xrtx-4090 or 8xcpu");
  }
  return parsed.fleet.slots.front();
}

Result<int> take_part(const fleet::NodeOptions& options, bool dry_run) {
  if (!dry_run) {
    return fleet::run_node(options);
  }
  YETO_ASSIGN(const fleet::NodeSpec spec, fleet::look_at_run(options));
  std::string out = strf("this machine offers {}, and would get seat {}\n", spec.slot, spec.seat);
  for (const fleet::FileEntry& input : spec.inputs) {
    out += strf("  file  {} ({})\n", input.name, human_bytes(static_cast<double>(input.bytes)));
  }
  for (const auto& [kind, words] : {std::pair("env ", spec.env), {"flag", spec.flags}}) {
    for (const std::string& word : words) {
      out += strf("  {}  {}\n", kind, word);
    }
  }
  std::fputs(out.c_str(), stdout);
  return 0;
}

Result<int> join(const VerbLine& line) {
  YETO_ASSIGN(const fleet::Ticket ticket, read_ticket(line.name));
  YETO_ASSIGN(const fleet::Slot slot, own_slot(line.values.text("gpu")));
  const Nanos end = monotonic_now() + from_seconds(3600 * line.values.number("max-hours", 1e5));
  const fs::path below =
      fs::absolute(line.values.text("workdir", (fleet::yeto_home() / "nodes").string()));
  std::error_code problem;
  const fs::path copies =
      line.values.has("data") ? fs::canonical(line.values.text("data"), problem) : "";
  if (problem) {
    return fail(ErrorCode::kNotFound, "--data: " + problem.message(), line.values.text("data"),
                "leave it out, and the rows are fetched");
  }
  fs::create_directories(below, problem);
  std::string folder = (below / "join-XXXXXX").string();
  if (::mkdtemp(folder.data()) == nullptr || ::chdir(folder.c_str()) != 0) {
    return fail(io_error("cannot make a folder to work in", folder, errno));
  }
  catch_interrupt({SIGINT, SIGTERM, SIGHUP});
  Result<int> exit = take_part(
      {ticket, YETO_VERSION, slot, false, [end] { return interrupted() || monotonic_now() > end; },
       line.values.text("name"), copies},
      line.values.on("dry-run"));
  fs::remove_all(folder, problem);
  return exit;
}

}  // namespace

int run_join(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kJoin, argc, argv);
  for (char* word : std::span(argv, static_cast<std::size_t>(argc))) {
    if (fleet::decode_ticket(word)) {  // others can read this process's arguments
      std::memset(word, '*', std::strlen(word));
    }
  }
  if (line.exit) {
    return *line.exit;
  }
  const bool issues = line.values.on("issue");
  for (const char* flag :
       issues ? std::vector{"gpu", "max-hours", "workdir", "dry-run", "data", "name"}
              : std::vector{"expires", "seats", "uses"}) {
    if (line.values.given(flag)) {
      return report(Error{ErrorCode::kConflict,
                          strf("--{} means nothing {} --issue", flag, issues ? "with" : "without"),
                          "", "leave it out"},
                    false);
    }
  }
  const Result<int> exit = issues ? issue(line) : join(line);
  return exit ? *exit : report(exit.error(), false);
}

// In its boot folder: `yeto _node [--install]`.
int run_node(int argc, char**) {
  catch_interrupt({SIGINT, SIGTERM});
  const Result<int> exit = read_ticket("@ticket").and_then([&](const fleet::Ticket& ticket) {
    return fleet::run_node({ticket, YETO_VERSION, std::nullopt, argc > 1, interrupted});
  });
  return exit ? *exit : report(exit.error(), false);
}

}  // namespace yeto::apps
