// SPDX-License-Identifier: Apache-2.0
// `yeto doctor`: one line for each thing that a launch may need, and what to type where it is
// missing.
#include "cli.h"
#include "table.h"
#include "verbs.h"
#include "yeto/base/process.h"
#include "yeto/base/rng.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/catalogue/words.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/plan/islands.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/store/remote_store.h"

namespace yeto::apps {
namespace {

using Finding = Result<std::string>;

Finding check_extra(const std::string& extra, const std::string& modules) {
  YETO_ASSIGN(const std::string python, find_python());
  YETO_ASSIGN(const Captured ran,
              run_captured({python, "-c",
                            "import importlib.util as u, sys; print(*(m for m in "
                            "sys.argv[1].split() if not u.find_spec(m)), end='')",
                            modules}));
  if (ran.exit != 0 || !ran.out.empty()) {
    return fail(ErrorCode::kSetup, "lacks " + (ran.exit != 0 ? modules : ran.out), "",
                strf("in the clone: {} -m pip install '.[{}]'", python, extra));
  }
  return modules;
}

Finding check_program(const char* program, const char* package) {
  return run_captured({program, "-V"}) ? Finding("for ssh: islands and clouds")
                                       : fail(ErrorCode::kSetup, "is not on PATH", "",
                                              strf("sudo apt-get install {}", package));
}

// Reach, clock, disk, cards and driver, as the node's own preflight will see them.
Finding check_node(fleet::Providers& providers, const fleet::Slot& slot, int rank) {
  YETO_ASSIGN(const fleet::Hardware hardware,
              providers.hosts.run({.slot = slot}, rank, fleet::kProbeScript)
                  .and_then(fleet::parse_hardware));
  const double ahead_s = hardware.time - wall_now();
  YETO_ASSIGN(const fleet::Slot found, fleet::slot_of(hardware));
  YETO_TRY(fleet::preflight(hardware, slot.gpu.empty() ? found : slot, 0, ahead_s));
  YETO_TRY(slot.hosts.empty() ? Unit{} : providers.check(slot));
  return strf("{}x{}, {} of disk free", found.count, found.gpu,
              human_bytes(hardware.disk_free_bytes));
}

Finding check_cloud(fleet::Providers& providers, const fleet::Cloud& cloud) {
  YETO_TRY(check_extra("train,data", "yeto"));
  YETO_TRY(providers.check({.cloud = cloud.name}));
  const auto word = [](bool yes) { return yes ? "yes" : "no"; };
  return strf("spot {}, notice {}, several nodes {}, head {}, own timer {}", cloud.spot,
              cloud.notice_s ? strf("{:g} s", *cloud.notice_s) : "unknown",
              word(cloud.several_nodes), word(cloud.head), word(cloud.dead_man));
}

Finding check_store(const std::string& place) {
  YETO_ASSIGN(const auto objects, store::open_checkpoint_store(place));
  const std::string key = strf("yeto-doctor-{:016x}", random_u64());
  YETO_TRY(objects->put(key, "1", store::PutMode::kCreate));
  YETO_ASSIGN(const bool again, objects->put(key, "2", store::PutMode::kCreate));
  YETO_TRY(objects->remove(key));
  return again ? fail(ErrorCode::kConfig, "has no conditional writes, so two controllers could act",
                      "", "take another store")
               : Finding("has conditional writes");
}

struct Findings {
  // What nobody has asked for is only missing.
  void add(const std::string& name, const Finding& finding, bool needed) {
    const Error error = finding ? Error{} : finding.error();
    table.push_back({name,
                     finding  ? "ok"
                     : needed ? "FAILED"
                              : "missing",
                     finding.value_or(fleet::split(error.what, '\n').front()),
                     error.hint.empty() ? "-" : error.hint});
    exit = !finding && needed ? 1 : exit;
  }
  Table table = {{"CHECK", "VERDICT", "FOUND", "NEXT"}};
  int exit = 0;
};

}  // namespace

int run_doctor(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kDoctor, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const fleet::FlagValues& flags = line.values;
  const fleet::FleetParse fleet = fleet::parse_fleet(flags.text("gpu", "local:1xcpu"));
  const auto named = named_clouds(flags);
  const auto hosts = known_hosts();
  if (!fleet.errors.empty()) {
    return report(fleet.errors, line.json);
  }
  if (!named || !hosts) {
    return report(named ? hosts.error() : named.error(), line.json);
  }
  Findings out;
  out.add("training",
          check_extra("train,data", "yeto torch transformers peft safetensors tokenizers jinja2"),
          true);
  out.add("plots", check_extra("plot", "matplotlib"), false);
  out.add("object stores", check_extra("object-store", "obstore"), false);
  out.add("ssh", check_program("ssh", "openssh-client"), false);
  out.add("rsync", check_program("rsync", "rsync"), false);
  fleet::Providers providers;
  std::vector<std::string> clouds =
      flags.has("gpu") && !flags.has("clouds") ? std::vector<std::string>() : *named;
  for (const fleet::Slot& slot : fleet.fleet.slots) {
    for (const fleet::Slot& choice : choices_of(slot)) {
      clouds.push_back(choice.cloud);
      for (const fleet::Slot& one :
           takes_any_host(choice) ? on_hosts(choice, *hosts) : std::vector{choice}) {
        for (int rank = 0; rank < one.nodes && !one.is_rented(); ++rank) {
          out.add(one.hosts.empty() ? "this machine" : one.hosts[static_cast<std::size_t>(rank)],
                  check_node(providers, one, rank), true);
        }
      }
    }
  }
  for (const fleet::Cloud& cloud : fleet::catalogue().clouds) {
    if (cloud.is_rented() && std::ranges::count(clouds, cloud.name) > 0) {
      out.add(cloud.name, check_cloud(providers, cloud), flags.has("gpu") || flags.has("clouds"));
    }
  }
  if (flags.has("store")) {
    out.add("store", check_store(flags.text("store")), true);
  }
  print_table(out.table, {}, line.json ? "yeto.doctor/1" : "");
  return out.exit;
}

}  // namespace yeto::apps
