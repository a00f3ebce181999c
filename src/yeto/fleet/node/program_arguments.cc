// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/program_arguments.h"

#include <algorithm>
#include <map>

#include "yeto/base/home.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {

namespace fs = std::filesystem;

std::string model_config_name(const NodeSpec& spec) {
  for (const FileEntry& input : spec.inputs) {
    if (const fs::path name = "--model=./" + input.name;
        name.filename() == "config.json" &&
        std::ranges::count(spec.flags, name.parent_path().string()) > 0) {
      return input.name;
    }
  }
  return "";
}

std::vector<std::string> preflight_argv(const std::string& python, const NodeSpec& spec,
                                        const Slot& slot, const fs::path& verdict) {
  std::uint64_t weights_bytes = 0;
  for (const FileEntry& input : spec.inputs) {
    const bool of_model =
        input.name.ends_with(".safetensors") &&
        std::ranges::any_of(spec.flags, [&](const std::string& word) {
          return ("--model=./" + input.name).starts_with((fs::path(word) / "").string());
        });
    weights_bytes += of_model ? input.bytes : 0;
  }
  std::vector<std::string> out = {
      python,
      "-m",
      "yeto.preflight",
      strf("--cards={}", spec.island.device_on(slot).accelerator ? slot.count : 0),
      strf("--ranks-here={}", spec.ranks),
      strf("--weights-bytes={}", weights_bytes),
      spec.island.trains() ? "--role=trainer" : "--role=rollout",
      "--verdict=" + verdict.string()};
  out.insert(out.end(), spec.flags.begin(), spec.flags.end());
  return out;
}

std::vector<std::string> rendezvous_argv(const std::string& python, const NodeSpec& spec,
                                         const Slot& slot, const net::Address& master) {
  return {python, "-m", "yeto.backends.torch._rendezvous", strf("--nnodes={}", slot.nodes),
          strf("--node-rank={}", spec.rank), strf("--nproc-per-node={}", spec.ranks),
          // Nodes may finish their downloads hours apart. --setup-timeout is the limit.
          "--rdzv-conf=timeout=86400", "--master-addr=" + master.host,
          strf("--master-port={}", master.port)};
}

std::vector<std::string> with_term_blocked(std::vector<std::string> argv) {
  constexpr const char* kBlockTerm =
      "import os, signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]); "
      "os.execvp(sys.argv[1], sys.argv[1:])";
  argv.insert(argv.begin(), {argv.front(), "-Sc", kBlockTerm});
  return argv;
}

std::vector<std::string> kernel_cache_env(const fs::path& archives) {
  const fs::path cache = yeto_home() / "cache/kernels";
  std::vector<std::string> out;
  for (const auto& [name, value] : std::map<std::string, std::string>{
           {"YETO_KERNEL_CACHE", cache.string()},
           {"YETO_KERNEL_ARCHIVES", archives.string()},
           {"TRITON_CACHE_DIR", (cache / "triton").string()},
           {"TRITON_CACHE_AUTOTUNING", "1"},
           {"TORCHINDUCTOR_CACHE_DIR", (cache / "inductor").string()}}) {
    out.push_back(name + "=" + variable(name, value));
  }
  return out;
}

}  // namespace yeto::fleet
