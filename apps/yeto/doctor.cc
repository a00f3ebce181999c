// SPDX-License-Identifier: Apache-2.0
// `yeto doctor`: one line for each thing that a launch may need, and what to type where it is
// missing.
#include "doctor.h"

#include <cstdio>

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
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/net/connection.h"
#include "yeto/net/loop.h"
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

// Only for a yeto that is installed: pip then takes that one's list, and no package of that name
// from a registry.
Status install_extra(const std::string& extra) {
  YETO_ASSIGN(const std::string python, find_python());
  YETO_ASSIGN(const Captured version,
              run_captured({python, "-c",
                            "import importlib.metadata as m; print(m.version('yeto'), end='')"}));
  if (version.exit != 0) {
    return fail(ErrorCode::kSetup, "yeto is not installed in " + python);
  }
  const std::string wanted = strf("yeto[{}]=={}", extra, version.out);
  std::fprintf(stderr, "%s -m pip install '%s'\n", python.c_str(), wanted.c_str());
  YETO_ASSIGN(const Captured pip, run_captured({python, "-m", "pip", "install", wanted}));
  std::fputs(pip.err.c_str(), stderr);
  return pip.exit == 0 ? Status(Unit{})
                       : fail(ErrorCode::kSetup, strf("pip ended with {}", pip.exit));
}

// Of syncer and relay, bound as a controller on this machine would.
Finding check_ports(const fleet::FlagValues& flags) {
  YETO_TRY(net::parse_address(flags.text("syncer-public-addr")));
  const net::Address first = fleet::listen_address({.flags = flags, .programs = {}});
  if (first.port == 0 || first.port == 65535) {
    return fail(ErrorCode::kRange, "the port is not 1 to 65534", "", "give HOST:29400");
  }
  net::Loop loop;
  for (const std::uint16_t port : {first.port, static_cast<std::uint16_t>(first.port + 1)}) {
    if (const auto bound = net::Listener::open(loop, {first.host, port}, [](auto) {}); !bound) {
      return fail(bound.error().code, strf("{}: {}", port, bound.error().what), "",
                  strf("lsof -i :{}", port));
    }
  }
  return strf("{} and {} are free", first.port, first.port + 1);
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
  return strf("{}x{}, {} of disk free{}", found.count, found.gpu,
              human_bytes(hardware.disk_free_bytes),
              slot.hosts.empty() ? "" : strf(", clock {:+.0f} s from this machine's", ahead_s));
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

class Doctor {
 public:
  explicit Doctor(const fleet::FlagValues& flags) : flags_(flags) {}

  void look_here() {
    add_extra("training", "train,data",
              "yeto torch transformers peft safetensors tokenizers jinja2");
    add_extra("plots", "plot", "matplotlib");
    add_extra("object stores", "object-store", "obstore");
    add("ssh", check_program("ssh", "openssh-client"), false);
    add("rsync", check_program("rsync", "rsync"), false);
    if (flags_.has("syncer-public-addr")) {
      add("ports", check_ports(flags_), true);
    }
    if (flags_.has("store")) {
      add("store", check_store(flags_.text("store")), true);
    }
  }

  void look_at_hosts(const fleet::Slot& choice, const std::vector<fleet::KnownHost>& hosts) {
    const std::vector<fleet::Slot> all =
        takes_any_host(choice) ? on_hosts(choice, hosts) : std::vector{choice};
    if (all.empty()) {
      add({choice.text(), "bad", "no known host fits it",
           strf("$EDITOR {}", (fleet::yeto_home() / "hosts.yaml").string())},
          true);
    }
    for (const fleet::Slot& one : all) {
      for (int rank = 0; rank < one.nodes; ++rank) {
        add(one.hosts.empty() ? "this machine" : one.hosts[static_cast<std::size_t>(rank)],
            check_node(providers_, one, rank), true);
      }
    }
  }

  void look_at_cloud(const fleet::Cloud& cloud, const std::vector<fleet::Slot>& rented) {
    const bool needed = flags_.has("gpu") || flags_.has("clouds");
    const Finding access = check_cloud(providers_, cloud);
    add(cloud.name, access, needed);
    if (!access || cloud.name == "modal") {
      return;
    }
    add_all(cloud.name + " account", diagnose_account(sky_, cloud.name, rented), needed);
    if (!std::exchange(server_seen_, true)) {
      add_all("SkyPilot ports", diagnose_server(sky_, flags_.on("fix")), needed);
    }
  }

  Table table = {{"CHECK", "VERDICT", "FOUND", "NEXT"}};
  std::vector<std::string> warnings;
  int exit = 0;

 private:
  // What nobody has asked for is only missing.
  void add(const Diagnosis& one, bool needed) {
    const bool bad = one.verdict == "bad";
    table.push_back({one.check,
                     !bad     ? one.verdict
                     : needed ? "FAILED"
                              : "missing",
                     fleet::split(one.found, '\n').front(), one.next.empty() ? "-" : one.next});
    exit = bad && needed ? 1 : exit;
  }

  void add(const std::string& name, const Finding& finding, bool needed) {
    add(finding ? Diagnosis{name, "ok", *finding, ""}
                : Diagnosis{name, "bad", finding.error().what, finding.error().hint},
        needed);
  }

  void add_all(const std::string& name, const Result<std::vector<Diagnosis>>& all, bool needed) {
    if (!all) {
      add({name, "unknown", all.error().what, all.error().hint}, needed);
      return;
    }
    for (const Diagnosis& one : *all) {
      add(one, needed);
    }
  }

  void add_extra(const std::string& name, const std::string& extra, const std::string& modules) {
    const Finding before = check_extra(extra, modules);
    if (!before && flags_.on("fix")) {
      const Finding after =
          install_extra(extra).and_then([&](Unit) { return check_extra(extra, modules); });
      if (after) {
        add({name, "fixed", *after, ""}, false);
        return;
      }
      warnings.push_back(strf("{} could not be fixed: {}", name, after.error().what));
    }
    add(name, before, name == "training");
  }

  const fleet::FlagValues& flags_;
  fleet::Providers providers_;
  bridge::Bridge sky_{{"sky", {}}};
  bool server_seen_ = false;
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
  const auto hosts = fleet::known_hosts();
  if (!fleet.errors.empty()) {
    return report(fleet.errors, line.json);
  }
  if (!named || !hosts) {
    return report(named ? hosts.error() : named.error(), line.json);
  }
  Doctor doctor(flags);
  doctor.look_here();
  std::vector<std::string> clouds =
      flags.has("gpu") && !flags.has("clouds") ? std::vector<std::string>() : *named;
  std::vector<fleet::Slot> rented;
  for (const fleet::Slot& slot : fleet.fleet.slots) {
    for (fleet::Slot& choice : choices_of(slot)) {
      if (!choice.is_rented()) {
        doctor.look_at_hosts(choice, *hosts);
        continue;
      }
      if (flags.on("on-demand") && !choice.has("spot")) {
        choice.options["on-demand"];
      }
      clouds.push_back(choice.cloud);
      rented.push_back(std::move(choice));
    }
  }
  for (const fleet::Cloud& cloud : fleet::catalogue().clouds) {
    if (cloud.is_rented() && std::ranges::count(clouds, cloud.name) > 0) {
      doctor.look_at_cloud(cloud, rented);
    }
  }
  print_table(doctor.table, doctor.warnings, line.json ? "yeto.doctor/1" : "");
  return doctor.exit;
}

}  // namespace yeto::apps
