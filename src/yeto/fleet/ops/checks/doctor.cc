// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/checks/doctor.h"

#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/base/rng.h"
#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/net/connection.h"
#include "yeto/net/loop.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet::ops {
namespace {

using Finding = Result<std::string>;

// Throws Json::exception if a member is missing.
Diagnosis diagnosis_of(const Json& finding) {
  const auto text = [&](const char* key) { return finding.at(key).get<std::string>(); };
  return {text("check"), text("verdict"), text("found"), text("next")};
}

// Calls a diagnostic method of the bridge to SkyPilot. A failed check has the verdict "bad".
Result<std::vector<Diagnosis>> ask_skypilot(bridge::Bridge& sky, const char* method,
                                            const Json& params) {
  YETO_ASSIGN(const std::string answer, sky.call(method, params.dump(), 300 * kSecond));
  std::vector<Diagnosis> out;
  try {
    const auto json = parse_json(answer);
    for (const auto& one : json.at("findings")) {
      out.push_back(diagnosis_of(one));
    }
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kProtocol, strf("invalid answer from SkyPilot: {}", problem.what()));
  }
  return out;
}

// A training backend: the extra that installs it, the modules and packages that this brings, and
// the module that tests it.
struct BackendSetup {
  const char* name;
  const char* extra;
  const char* modules;
  const char* packages;
  const char* self_test;
};
constexpr BackendSetup kBackendSetups[] = {
    {"torch", "train,data", "yeto torch transformers peft safetensors tokenizers jinja2", "",
     "yeto.self_test"},
    {"mlx", "mlx", "mlx mlx_lm transformers", "mlx mlx-lm", "yeto.self_test.mlx"},
    {"megatron", "megatron", "megatron torch transformers", "megatron-core transformer-engine",
     "yeto.self_test.megatron"},
    {"rl", "rl", "torch transformers peft aiohttp jsonschema", "transformers", "yeto.self_test.rl"},
};

// The installed version of each package.
Finding package_versions(const std::string& packages) {
  YETO_ASSIGN(const std::string python, find_python());
  YETO_ASSIGN(
      const Captured ran,
      run_captured({python, "-c",
                    "import sys, yeto; print(*(f'{p} {yeto.version(p) or \"not installed\"}' "
                    "for p in sys.argv[1].split()), sep=', ', end='')",
                    packages}));
  return ran.exit == 0 ? ran.out : "versions unknown";
}

// Runs a Python module that prints one finding a line. If it crashes, or prints none although it
// must, the findings so far are kept and a failed one is added.
std::vector<Diagnosis> findings_of(const std::string& check, const std::string& module,
                                   bool must_print, std::vector<std::string> argv = {}) {
  const Result<Captured> ran = find_python().and_then([&](const std::string& python) {
    argv.insert(argv.begin(), {python, "-m", module});
    return run_captured(argv);
  });
  if (!ran) {
    return {{check, "bad", ran.error().what, kPythonHint}};
  }
  std::vector<Diagnosis> out;
  for (const auto& line : split(ran->out, '\n')) {
    try {
      out.push_back(diagnosis_of(parse_json(line)));
    } catch (const Json::exception&) {
      continue;  // A library printed this line.
    }
  }
  if (ran->exit != 0 || (must_print && out.empty())) {
    const std::string err = ran->err.substr(0, ran->err.find_last_not_of('\n') + 1);
    out.push_back(
        {check, "bad",
         strf("ended early with exit code {}: {}", ran->exit, err.substr(err.rfind('\n') + 1)),
         "python -m " + module});
  }
  return out;
}

// These self-tests launch or plan a job on this machine's GPU.
std::vector<std::string> self_test_arguments(std::string_view backend) {
  if (backend != "rl" && backend != "torch") {
    return {};
  }
  const Result<Slot> slot =
      run_captured({"sh", "-c", probe_script()})
          .and_then([](const Captured& ran) { return parse_hardware(ran.out); })
          .and_then([](const Hardware& hardware) { return slot_of(hardware); });
  return slot ? std::vector{"--gpu=local:1x" + slot->gpu} : std::vector<std::string>{};
}

// The machines on one cloud whose quotas SkyPilot is to check.
Json quota_request(const std::string& cloud, const std::vector<Slot>& choices) {
  auto wanted = Json::array();
  for (const Slot& slot : choices) {
    if (slot.cloud == cloud) {
      wanted.push_back({{"region", slot.region},
                        {"instance_type", slot.option("type")},
                        {"accelerator", catalogue().card(slot.gpu)->rented_as.of(cloud)},
                        {"count", slot.count},
                        {"nodes", slot.nodes},
                        {"spot", !slot.has("on-demand")}});
    }
  }
  return {{"cloud", cloud}, {"wanted", wanted}};
}

// Only for a yeto that is installed: pip then takes that one's list, and no package of that name
// from a registry.
Status install_extra(const std::string& extra, const Context& context) {
  YETO_ASSIGN(const std::string python, find_python());
  YETO_ASSIGN(const Captured version,
              run_captured({python, "-c",
                            "import importlib.metadata as m; print(m.version('yeto'), end='')"}));
  if (version.exit != 0) {
    return fail(ErrorCode::kSetup, "yeto is not installed in " + python);
  }
  const std::string wanted = strf("yeto[{}]=={}", extra, version.out);
  context.say(strf("{} -m pip install '{}'\n", python, wanted));
  YETO_ASSIGN(const Captured pip, run_captured({python, "-m", "pip", "install", wanted}));
  context.say(pip.err);
  return pip.exit == 0 ? Status(Unit{})
                       : fail(ErrorCode::kSetup, strf("pip exited with code {}", pip.exit));
}

Finding check_program(const char* program, const char* package) {
  return run_captured({program, "-V"}) ? Finding("for ssh: islands and clouds")
                                       : fail(ErrorCode::kSetup, "is not on PATH", "",
                                              strf("sudo apt-get install {}", package));
}

Finding check_cloud(Provider& providers, const Cloud& cloud) {
  YETO_TRY(check_extra("launcher", "yeto"));
  YETO_TRY(providers.check({.cloud = cloud.name}));
  const auto word = [](bool yes) { return yes ? "yes" : "no"; };
  return strf("spot {}, preemption notice {}, multi-node {}, head node {}, automatic shutdown {}",
              cloud.spot, cloud.notice_s ? strf("{:g} s", *cloud.notice_s) : "unknown",
              word(cloud.several_nodes), word(cloud.head), word(cloud.dead_man));
}

class Doctor {
 public:
  Doctor(const FlagValues& flags, const Context& context) : flags_(flags), context_(context) {}

  // `local`: the islands that would run on this machine.
  void look_here(const std::vector<Slot>& local) {
    constexpr const char* kLaunching = "yeto transformers tokenizers jinja2 numpy";
    // A machine that only submits, or trains with MLX, needs no PyTorch, and --fix must not
    // download it.
    const BackendSetup& torch = kBackendSetups[0];
    const bool tests_torch =
        flags_.on("self-test") && tests("torch") && !check_extra("mlx", "mlx mlx_lm");
    if (tests_torch || is_needed("torch", local) ||
        (!flags_.has("gpu") && !check_extra("launcher", kLaunching))) {
      add_extra("training", torch.extra, torch.modules, true);
    } else {
      const Finding training = check_extra(torch.extra, torch.modules);
      add("training", training, false);
      if (!flags_.on("self-test") || !training) {
        add_extra("launching", "launcher", kLaunching, true);
      }
    }
    for (const BackendSetup& backend : std::span(kBackendSetups).subspan(1)) {
      look_at_backend(backend, is_needed(backend.name, local));
    }
    look_at_torch_npu(local);
    add_extra("plots", "plot", "matplotlib", false);
    add_extra("object stores", "object-store", "obstore boto3", false);
    add("ssh", check_program("ssh", "openssh-client"), false);
    add("rsync", check_program("rsync", "rsync"), false);
    if (flags_.has("syncer-public-addr")) {
      add("ports", check_ports(flags_), true);
    }
    if (flags_.has("store")) {
      add("store", check_store(flags_.text("store"), ConditionalWrites::kEnforced), true);
    }
  }

  void look_at_hosts(const Slot& choice, const std::vector<KnownHost>& hosts) {
    if (choice.is_slurm()) {
      Slot job = choice;
      const Status accepted =
          take_default_cluster(job).and_then([&](Unit) { return providers_.check(job); });
      add(job.text(), accepted.map([](Unit) { return std::string("Slurm accepts the job"); }),
          true);
      return;
    }
    const std::vector<Slot> all =
        takes_any_host(choice) ? on_hosts(choice, hosts) : std::vector{choice};
    if (all.empty()) {
      add({choice.text(), "bad", "no host in hosts.yaml matches it",
           strf("$EDITOR {}", (yeto_home() / "hosts.yaml").string())},
          true);
    }
    for (const Slot& one : all) {
      for (int rank = 0; rank < one.nodes; ++rank) {
        add(one.hosts.empty() ? "this machine" : one.hosts[static_cast<std::size_t>(rank)],
            check_node(providers_, one, rank), true);
      }
    }
  }

  void look_at_cloud(const Cloud& cloud, const std::vector<Slot>& rented) {
    const bool needed = flags_.has("gpu") || flags_.has("clouds");
    const Finding access = check_cloud(providers_, cloud);
    add(cloud.name, access, needed);
    if (!access || cloud.name == "modal") {
      return;
    }
    add_all(cloud.name + " account",
            ask_skypilot(sky_, "diagnose", quota_request(cloud.name, rented)), needed);
    if (!std::exchange(server_seen_, true)) {
      add_all("SkyPilot ports", ask_skypilot(sky_, "ports", {{"fix", flags_.on("fix")}}), needed);
    }
  }

  void self_test() {
    for (const BackendSetup& backend : kBackendSetups) {
      if (!tests(backend.name)) {
        continue;
      }
      const std::string check =
          &backend == kBackendSetups ? "self-test" : strf("self-test {}", backend.name);
      if (const Finding installed = check_extra(backend.extra, backend.modules); !installed) {
        add({check, "skipped", installed.error().what, installed.error().hint}, false);
        continue;
      }
      context_.say(strf("self-test: training tiny models with {}, which takes a few minutes\n",
                        backend.name));
      add_all(check, findings_of(check, backend.self_test, true, self_test_arguments(backend.name)),
              true);
    }
  }

  DoctorReport report;

 private:
  bool is_named(const std::string& backend) const {
    return std::ranges::count(split(flags_.text("backend"), ','), backend) > 0;
  }
  bool tests(const std::string& backend) const { return is_named(backend) || is_named("all"); }
  bool is_needed(const std::string& backend, const std::vector<Slot>& local) const {
    return (flags_.on("self-test") && is_named(backend)) ||
           std::ranges::any_of(local,
                               [&](const Slot& slot) { return backend_of({}, slot) == backend; });
  }

  // --fix installs only a backend that was asked for.
  void look_at_backend(const BackendSetup& backend, bool needed) {
    if (needed) {
      add_extra(backend.name, backend.extra, backend.modules, true);
    } else {
      add(backend.name, check_extra(backend.extra, backend.modules), false);
    }
    if (Diagnosis& row = report.checks.back(); row.verdict == "ok" || row.verdict == "fixed") {
      row.found = package_versions(backend.packages).value_or(row.found);
    }
  }

  // A torch_npu that cannot load breaks `import torch`, so it matters even without an NPU island.
  void look_at_torch_npu(const std::vector<Slot>& local) {
    const bool needed = std::ranges::any_of(
        local, [](const Slot& slot) { return slot_device(slot).name == "npu"; });
    if (const Finding installed = check_extra("ascend", "yeto torch_npu"); installed) {
      add_all("torch_npu", findings_of("torch_npu", "yeto.ascend", false), true);
    } else if (needed) {
      add("torch_npu", installed, true);
    }
  }

  // What nobody has asked for is only missing.
  void add(Diagnosis one, bool needed) {
    if (one.verdict == "bad") {
      one.verdict = needed ? "FAILED" : "missing";
      report.failed = report.failed || needed;
    }
    one.found = split(one.found, '\n').front();
    report.checks.push_back(std::move(one));
  }

  void add(const std::string& name, const Finding& finding, bool needed) {
    add(finding ? Diagnosis{name, "ok", *finding, ""}
                : Diagnosis{name, "bad", finding.error().what, finding.error().hint},
        needed);
  }

  void add_all(const std::string& name, const Result<std::vector<Diagnosis>>& all, bool needed) {
    for (const Diagnosis& one :
         all ? *all
             : std::vector<Diagnosis>{{name, "unknown", all.error().what, all.error().hint}}) {
      add(one, needed);
    }
  }

  void add_extra(const std::string& name, const std::string& extra, const std::string& modules,
                 bool needed) {
    const Finding before = check_extra(extra, modules);
    if (!before && flags_.on("fix")) {
      const Finding after = install_extra(extra, context_).and_then([&](Unit) {
        return check_extra(extra, modules);
      });
      if (after) {
        add({name, "fixed", *after, ""}, false);
        return;
      }
      report.warnings.push_back(strf("{} could not be fixed: {}", name, after.error().what));
    }
    add(name, before, needed);
  }

  const FlagValues& flags_;
  const Context& context_;
  Providers real_;
  Provider& providers_ = context_.provider_or(real_);
  bridge::Bridge sky_{{"sky", {}}};
  bool server_seen_ = false;
};

}  // namespace

Result<std::string> check_extra(const std::string& extra, const std::string& modules) {
  YETO_ASSIGN(const std::string python, find_python());
  YETO_ASSIGN(const Captured ran,
              run_captured({python, "-c",
                            "import importlib.util as u, sys; print(*(m for m in "
                            "sys.argv[1].split() if not u.find_spec(m)), end='')",
                            modules}));
  if (ran.exit == 0 && ran.out.empty()) {
    return modules;
  }
  YETO_ASSIGN(const Captured hint,
              run_captured({python, "-c",
                            "import sys, yeto.errors as e; print(e.install_hint(sys.argv[1]), "
                            "end='')",
                            extra}));
  return fail(
      ErrorCode::kSetup, "not installed: " + (ran.exit != 0 ? modules : ran.out), "",
      hint.exit == 0 ? hint.out : strf("in a clone: {} -m pip install '.[{}]'", python, extra));
}

Result<std::string> check_ports(const FlagValues& flags) {
  YETO_TRY(net::parse_address(flags.text("syncer-public-addr")));
  const RunRecord record{.flags = flags, .programs = {}};
  const net::Address first = listen_address(record);
  if (first.port == 0 || first.port == 65535) {
    return fail(ErrorCode::kRange, "the port must be between 1 and 65534", "", "use HOST:29400");
  }
  net::Loop loop;
  for (const std::uint16_t port : {first.port, relay_port(record)}) {
    if (const auto bound = net::Listener::open(loop, {first.host, port}, [](auto) {}); !bound) {
      return fail(bound.error().code, strf("{}: {}", port, bound.error().what), "",
                  strf("lsof -i :{}", port));
    }
  }
  return strf("{} and {} are free", first.port, relay_port(record));
}

Result<std::string> check_store(const std::string& place, ConditionalWrites needed) {
  const bool conditional = needed == ConditionalWrites::kEnforced;
  YETO_ASSIGN(const auto objects, store::open_store(place));
  const std::string key = strf("yeto-doctor-{:016x}", random_u64());
  YETO_TRY(objects->put(
      key, "1",
      needed == ConditionalWrites::kUnused ? store::PutMode::kReplace : store::PutMode::kCreate));
  YETO_ASSIGN(const bool again,
              conditional ? objects->put(key, "2", store::PutMode::kCreate) : Result<bool>(false));
  YETO_TRY(objects->remove(key));
  return again ? fail(ErrorCode::kConfig,
                      "has no conditional writes, so two controllers could run at once", "",
                      "use another store")
               : Finding(conditional ? "has conditional writes" : "can be written");
}

Result<std::string> check_node(Provider& providers, const Slot& slot, int rank) {
  YETO_ASSIGN(const Hardware hardware, probe_host(slot, rank));
  const double ahead_s = hardware.time - wall_now();
  YETO_ASSIGN(const Slot found, slot_of(hardware));
  YETO_TRY(preflight(hardware, slot.gpu.empty() ? found : slot, 0, ahead_s));
  YETO_TRY(slot.hosts.empty() ? Unit{} : providers.check(slot));
  return strf("{}x{}, {} of disk free{}", found.count, found.gpu,
              human_bytes(hardware.disk_free_bytes),
              slot.hosts.empty() ? "" : strf(", clock offset {:+.0f} s", ahead_s));
}

Outcome<DoctorReport> diagnose(const FlagValues& flags, const Context& context) {
  const FleetParse fleet = parse_fleet(flags.text("gpu", "local:1xcpu"));
  YETO_TRY(fail_if_any({fleet.errors}));
  YETO_ASSIGN(std::vector<std::string> clouds, named_clouds(flags));
  YETO_ASSIGN(const std::vector<KnownHost> hosts, known_hosts());
  if ((flags.has("gpu") || flags.on("self-test")) && !flags.has("clouds")) {
    clouds.clear();
  }
  Doctor doctor(flags, context);
  std::vector<Slot> local;
  for (const Slot& slot : flags.has("gpu") ? fleet.fleet.slots : std::vector<Slot>()) {
    std::ranges::copy_if(choices_of(slot), std::back_inserter(local),
                         [](const Slot& choice) { return choice.cloud == "local"; });
  }
  doctor.look_here(local);
  std::vector<Slot> rented;
  for (const Slot& slot : fleet.fleet.slots) {
    for (Slot& choice : choices_of(slot)) {
      if (choice.joins()) {
        continue;
      }
      if (!choice.is_rented()) {
        doctor.look_at_hosts(choice, hosts);
        continue;
      }
      if (flags.on("on-demand") && !choice.has("spot")) {
        choice.options["on-demand"];
      }
      clouds.push_back(choice.cloud);
      rented.push_back(std::move(choice));
    }
  }
  for (const Cloud& cloud : catalogue().clouds) {
    if (cloud.is_rented() && std::ranges::count(clouds, cloud.name) > 0) {
      doctor.look_at_cloud(cloud, rented);
    }
  }
  if (flags.on("self-test")) {
    doctor.self_test();
  }
  return doctor.report;
}

}  // namespace yeto::fleet::ops
