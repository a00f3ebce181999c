// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/boot.h"

#include <algorithm>
#include <cstdlib>
#include <set>

#include "yeto/artifact/best.h"
#include "yeto/base/digest.h"
#include "yeto/base/home.h"
#include "yeto/base/process.h"
#include "yeto/config/agents.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/control/wandb.h"
#include "yeto/fleet/node/node.h"
#include "yeto/fleet/providers/hosts.h"
#include "yeto/fleet/relay/credentials.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/link_files.h"
#include "yeto/fleet/run/bucket_places.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kCopyTime = 900 * kSecond;     // For the boot folder to reach the machine.
constexpr long kQueuedTicketS = 365L * 86400;  // It is void as soon as its attempt has ended.

// A rented machine takes uv's own Python, which has the headers that Triton compiles against, or
// the environment that its image has prepared. A machine that has this build keeps it. Else it gets
// an environment named after the wheels, which later runs find again. If none of the wheels runs
// there, it builds one from the sources in them. Only a rented machine installs system packages for
// that; cmake/Packages.cmake names them. The build downloads the libraries that are still missing
// then. It prints nothing after its notice, which the controller looks for in the last lines of the
// log.
constexpr const char* kInstall = R"sh(
uv_venv() (
  rm -rf "$venv"
  PATH=$PATH:$HOME/.local/bin:$PWD/uv/bin
  command -v uv || python3 -m pip install --quiet --target uv uv
  UV_PYTHON_PREFERENCE=$2 uv venv --seed --python "$1" "$venv"
)
new_venv() {
  rm -rf "$venv"
  if [ -x "$YETO_IMAGE_ENV/bin/python$1" ] && [ -n "$YETO_IMAGE_ENV" ] && [ ! -e "$YETO_IMAGE_ENV/ready" ]; then
    mkdir -p "${venv%/*}" && ln -s "$YETO_IMAGE_ENV" "$venv" && return
  fi
  if [ "$rented" = true ]; then
    uv_venv "$1" only-managed && return
    echo "uv cannot download Python $1; trying the system's, which may lack Python.h"
    rm -rf "$venv"
  fi
  "python$1" -m venv "$venv" || uv_venv "$1" managed
}
supported_venv() {
  new_venv "$(cat wheels/python)" || new_venv 3.15 ||
    give_up "Yeto needs Python 3.14 or newer with venv, or uv, on this machine"
}
install_wheel() {
  "$venv/bin/python" -m pip install --no-index --no-deps "$1" && "$venv/bin/yeto" --version &&
    "$venv/bin/python" -c 'import yeto._core'
}
install_any_wheel() {
  fitting="wheels/*linux*_$(uname -m).whl"
  [ "$(uname -s)" != Darwin ] || fitting="wheels/*macosx*_$(uname -m).whl wheels/*_universal2.whl"
  for wheel in $fitting; do
    [ -e "$wheel" ] && supported_venv && install_wheel "$wheel" && return
  done
  return 1
}
give_up() { echo "$1"; exit 11; }
apt_install() {
  apt="env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300"
  [ "$(id -u)" = 0 ] || apt="sudo -n $apt"
  $apt update || true
  $apt install -y --no-install-recommends "$@"
}
build_wheel() {
  supported_venv
  for wheel in wheels/*.whl none; do
    [ "$wheel" != none ] || give_up "no wheel of Yeto runs on this machine, and none has sources"
    rm -rf source
    "$venv/bin/python" -m zipfile -e "$wheel" source/python
    [ ! -e source/python/yeto/sources.tar.gz ] || break
  done
  tar -xmzf source/python/yeto/sources.tar.gz -C source
  rm source/python/yeto/sources.tar.gz source/python/yeto/_core.*
  echo "$build_notice"
  packages=
  fetch=ON
  [ "$rented" != true ] || fetch=OFF
  until CMAKE_BUILD_PARALLEL_LEVEL=$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) "$venv/bin/python" -m pip wheel --no-deps \
      --config-settings=cmake.define.YETO_ALLOW_FETCH=$fetch --wheel-dir "$venv/built" ./source >build.log 2>&1; do
    needs=$(grep -o 'Building Yeto needs.*' build.log) || give_up "$(tail -n 40 build.log)"
    [ $fetch = OFF ] || give_up "$needs"
    tried=$packages
    packages=$(echo "$needs" | sed -n 's/.*apt-get install \([^`]*\).*/\1/p')
    [ -n "$packages" ] && [ "$packages" != "$tried" ] && apt_install $packages >>apt.out 2>&1 || fetch=ON
    rm -rf source/build
  done
  rm -rf source
  install_wheel "$venv"/built/*.whl || give_up "the wheel that was built here does not run"
}
# A command sent by ssh has no login shell, which is what adds Homebrew and python.org's Python.
[ "$(uname -s)" != Darwin ] || PATH=$PATH:/opt/homebrew/bin:/usr/local/bin
export YETO_BOOT_PATH="$PATH" YETO_BOOT_RANK="$1"
began=$(date +%s)
install=
if [ "$(yeto --build-id 2>/dev/null)" != "$version" ]; then
  install=--install
  venv=${YETO_HOME:-$HOME/.yeto}/envs/$digest
  [ -e "$venv/ready" ] || install_any_wheel || build_wheel
  touch "$venv/ready"
  PATH=$venv/bin:$PATH
  unset YETO_PYTHON
  export YETO_INSTALL_S=$(($(date +%s) - began))
fi
dirname "$(command -v yeto)" >bin-folder
)sh";
// Boots a kept machine for the run that has taken it. Of the last run, the folder keeps the token
// cache, the inputs, and what the bridge has put there. SkyPilot's server has that run's login.
constexpr const char* kNextScript = R"sh(set -e
[ ! -d run ] || [ ! -d "${YETO_HOME:-$HOME/.yeto}/sky" ] || yeto-sky api stop || true
PATH=$YETO_BOOT_PATH
mkdir previous
for file in *; do
  case $file in previous | next.tar | cache | inputs | pid | run-key.* | boot.log) ;; *) mv "$file" previous ;; esac
done
tar -xopf next.tar
[ ! -e same-inputs ] || while IFS= read -r name; do
  mkdir -p "run/${name%/*}"
  mv "previous/run/$name" "run/$name"
done <same-inputs
rm -rf previous next.tar
exec sh boot.sh "$YETO_BOOT_RANK"
)sh";
constexpr const char* kTakeTicket = R"sh(
mv "ticket-$1" ticket
rm -f ticket-*
)sh";
// torch_npu needs the variables of the CANN toolkit, whose script is written for bash.
constexpr const char* kCann = R"sh(
for cann in "$HOME"/Ascend/cann "$HOME"/Ascend/ascend-toolkit /usr/local/Ascend/cann \
    /usr/local/Ascend/ascend-toolkit; do
  [ -n "$ASCEND_HOME_PATH" ] || [ ! -r "$cann/set_env.sh" ] ||
    exec bash -c 'load() { . "$0"; }; load; exec "$@"' "$cann/set_env.sh" "$(command -v yeto)" _node $install
done
)sh";
// Ubuntu 24.04 gives user namespaces only to programs whose AppArmor profile allows them. The node
// checks the sandbox afterwards, which in a container works without bubblewrap.
constexpr const char* kBubblewrap = R"sh(
command -v bwrap >/dev/null || apt_install bubblewrap >>apt.out 2>&1 || true
if bwrap=$(command -v bwrap) && ! bwrap --unshare-user --unshare-net --ro-bind / / true 2>/dev/null; then
  parser="apparmor_parser --replace"
  [ "$(id -u)" = 0 ] || parser="sudo -n $parser"
  echo "abi <abi/4.0>, profile yeto-bwrap $(readlink -f "$bwrap") flags=(unconfined) { userns, }" |
    $parser >>apt.out 2>&1 || true
fi
)sh";
constexpr const char* kRlInstall = R"sh(
. ./secrets
rm secrets
[ -z "$install" ] || python -m yeto.node_install "$extras"
yeto _python -m yeto.rl.startup "$@"
)sh";
// Islands get the wheel that the head has built.
// A controller that is killed is started again, and takes the run over from its journal.
// `boot.sh wake` runs on a new machine that has only the folder of a finished head.
constexpr const char* kHead = R"sh(
# Keys must be private, but RunPod's network volumes have no file modes.
[ -d run/security-kept ] || chmod 700 run/security
[ -z "$(find run/security -prune -type d -perm -004)" ] || mv run/security run/security-kept
if [ -d run/security-kept ]; then
  private=$(mktemp -d)
  cp -R run/security-kept/. "$private"
  chmod -R go= "$private"
  ln -sfn "$private" run/security
fi
[ "$1" != wake ] || exec sh run/wake.sh
[ -z "$install" ] || [ ! -d "$venv/built" ] || cp "$venv"/built/*.whl wheels
[ -z "$install" ] || [ -z "$sdks" ] || python -m yeto.bridge.sky_environment $sdks >sky.log 2>&1 &
[ -z "$install" ] || python -m pip install --progress-bar=off "yeto[$extras]==${version%+*}"
wait $! || give_up "$(cat sky.log)"
[ -z "$install" ] || [ ! -d "$venv/built" ] || cp "$venv"/built/*.whl run/wheels
(
  . ./secrets
  [ ! -d home ] || cp -R home/. "$HOME"
  rm -rf secrets home
  mkdir -p run/logs/learner run/events run/syncer
  for life in $(seq 100); do
    yeto _controller run >>run/logs/controller.log 2>&1 && break
    [ $? -gt 128 ] || break
    sleep 1
  done
)
[ ! -e run/kept/head.tar ] || { mv run/kept/head.tar next.tar && exec sh next.sh; }
tail -n 20 run/logs/controller.log
)sh";

// With this key a head reaches rented islands that it has not launched itself.
Status make_island_key(const RunPaths& paths, const RunRecord& record) {
  static Mutex mutex;  // The boot folders of several machines are filled at once.
  const MutexLock lock(mutex);
  std::set<std::string> clouds = clouds_of(record);
  clouds.erase("modal");
  if (!record.has_head() || clouds.empty() || size_of(paths.island_key()) > 0) {
    return Unit{};
  }
  YETO_ASSIGN(const Captured ran, run_captured({"ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C",
                                                "yeto", "-f", paths.island_key().string()}));
  return ran.exit == 0 ? Status()
                       : fail(ErrorCode::kSetup, "cannot create the run's SSH key: " + ran.err);
}

// Written by yeto.wheel. It is the same with and without the wheels that a head node has built.
std::string wheels_id(const RunPaths& paths) {
  return read_text_file(paths.wheels() / "id").value_or("");
}

Status add_program(const RunPaths& paths, const RunRecord& record, const Slot& slot,
                   const std::string& then, const fs::path& folder) {
  Sha256Stream all;
  for (const FileEntry& file : files_in(paths.root, paths.wheels())) {
    if (!file.name.ends_with(".whl") || wheels_id(paths).empty()) {  // The id covers the wheels.
      YETO_ASSIGN(const Sha256 digest, sha256_file(paths.root / file.name));
      all.update(digest);
    }
  }
  YETO_TRY(slot.is_rented() ? put_file(folder / "next.sh", kNextScript) : Unit{});
  YETO_TRY(link_files(paths.root, paths.wheels(), folder));
  return put_file(folder / "boot.sh",
                  strf("set -e\nbuild_notice={}\nversion={} digest={:.16} rented={}{}{}",
                       shell_word(kSourceBuildNotice), shell_word(record.version),
                       hex(all.finish()), slot.is_rented(), kInstall, then));
}

// A script that exports each NAME=VALUE.
std::string export_script(const std::vector<std::string>& variables) {
  std::string out;
  for (const std::string& one : variables) {
    out += strf("export {}\n", shell_word(one));
  }
  return out;
}

Status add_early_spec(const RunRecord& record, int seat, const Slot& slot, const fs::path& folder) {
  Reply early{.spec = node_spec(record, seat, slot)};
  early.spec.orphan_s = NodeSpec{}.orphan_s;  // A short --orphan-timeout is not for a head's boot.
  if (const std::optional<double> hours = record.run_spec().limits.hours) {
    early.spec.orphan_s = std::min(early.spec.orphan_s, 3600 * *hours);
  }
  return put_file(folder / kEarlySpec, encode(Result<Reply>(early)), 0600);
}

// Runs `python -m yeto.wheel` and returns its output.
Result<std::string> run_packer(std::vector<std::string> argv) {
  YETO_ASSIGN(const std::string python, find_python());
  argv.insert(argv.begin(), {python, "-m", "yeto.wheel"});
  YETO_ASSIGN(const Captured ran, run_captured(std::move(argv)));
  if (ran.exit != 0) {
    return fail(ErrorCode::kSetup,
                "cannot pack Yeto for other machines: " +
                    ran.err.substr(0, ran.err.find_last_not_of('\n') + 1),
                python,
                "install Yeto from a source checkout with pip install ., or set YETO_WHEELS to a "
                "folder with a wheel for those machines");
  }
  return ran.out;
}

}  // namespace

Result<std::string> check_wheels(const RunRecord& record) {
  std::set<std::string> processors;
  if (record.has_head() && head_offer(record).slot.is_rented()) {
    processors.insert("x86_64");
  }
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      if (offer.slot.is_rented()) {
        processors.insert(offer.slot.gpu == "gh200" ? "aarch64" : "x86_64");
      } else if (offer.slot.cloud == "ssh" && slot_device(offer.slot).name == "mlx") {
        processors.insert("macos");
      }
    }
  }
  std::vector<std::string> arguments = {"--check"};
  arguments.insert(arguments.end(), processors.begin(), processors.end());
  return run_packer(std::move(arguments));
}

Status make_wheels(const RunPaths& paths) {
  YETO_TRY(run_packer({paths.wheels().string()}));
  return Unit{};
}

Status cache_built_wheels(const RunPaths& paths, const std::vector<FileEntry>& on_head,
                          const Download& download) {
  const fs::path cache = yeto_home() / "cache" / "wheels";
  for (const FileEntry& file : on_head) {
    if (!is_plain_name(file.name) || !file.name.ends_with(".whl") || wheels_id(paths).empty() ||
        size_of(paths.root / file.name) == file.bytes) {
      continue;
    }
    std::error_code problem;
    fs::remove_all(cache, problem);  // Only the newest build is kept.
    YETO_TRY(download(file.name, cache / wheels_id(paths) / fs::path(file.name).filename()));
  }
  return Unit{};
}

bool head_must_build() { return !run_packer({"--check", "x86_64"}).value_or("").empty(); }

Status fill_for_island(const RunPaths& paths, const RunRecord& record, const Machine& machine,
                       const fs::path& folder) {
  const MachineName name = MachineName::parse(machine.name).value();
  YETO_TRY(make_island_key(paths, record));
  const RentConfig limits;
  const long ticket_s = (kCopyTime + limits.boot + limits.source_build) / kSecond;
  for (int rank = 0; rank < machine.slot.nodes; ++rank) {
    YETO_ASSIGN(const Ticket ticket,
                issue_ticket(paths, record.run_id, {name.seat, name.attempt, rank},
                             machine.slot.is_slurm() ? kQueuedTicketS : ticket_s));
    YETO_TRY(put_file(folder / strf("ticket-{}", rank), encode(ticket), 0600));
  }
  YETO_TRY(link_files(paths.root, paths.relay_address(), folder));
  if (machine.slot.is_rented()) {
    YETO_TRY(add_early_spec(record, name.seat, machine.slot, folder));
  }
  const bool on_npus = slot_device(machine.slot).name == "npu";
  const bool sandbox = machine.slot.is_rented() && record.run_spec().job.needs_sandbox;
  const std::string script = strf("{}{}{}exec yeto _node $install\n", kTakeTicket,
                                  sandbox ? kBubblewrap : "", on_npus ? kCann : "");
  if (machine.slot.is_slurm() && !record.has_head() && size_of(paths.notify_target()) > 0) {
    // The login node may have killed everything that could tell the user.
    YETO_TRY(put_file(folder / "after.sh", strf("[ ! -d {0} ] || yeto _controller {0} --report\n",
                                                shell_word(paths.root.string()))));
  }
  // A cluster's nodes share one installation, and often cannot reach a package index.
  return machine.slot.is_slurm() ? put_file(folder / "boot.sh", "set -e\ninstall=" + script)
                                 : add_program(paths, record, machine.slot, script, folder);
}

Status fill_for_install(const RunPaths& paths, const RunRecord& record, int seat,
                        const fs::path& folder) {
  const Slot& slot = record.islands.at(static_cast<std::size_t>(seat));
  const NodeSpec spec = node_spec(record, seat, slot);
  YETO_TRY(link_files(paths.root, paths.code(), folder));
  const std::string secrets =
      record.run_spec().job.install_needs_secrets ? export_script(spec.secrets) : "";
  YETO_TRY(put_file(folder / "secrets", secrets, 0600));
  std::string script = strf("extras={}\n{}", shell_word(spec.extras), export_script(spec.env));
  script += spec.island.trains() ? "set -- trainer" : "set -- rollout";
  for (const std::string& flag : spec.flags) {
    script += " " + shell_word(flag);
  }
  return add_program(paths, record, slot, strf("{}{}echo '{}'\n", script, kRlInstall, kInstalled),
                     folder);
}

Status fill_for_head(const RunPaths& paths, const RunRecord& record, const Machine& machine,
                     const fs::path& folder) {
  std::vector<fs::path> places = {paths.run_json(),    paths.lineage_json(), paths.parent(),
                                  paths.inputs(),      paths.input_list(),   paths.wheels(),
                                  paths.known_hosts(), paths.code()};
  places.insert(places.end(), {paths.resumed_json(), paths.notify_target()});
  if (const auto best = artifact::find_best(paths.root); best && !bucket_places_of(record)) {
    places.push_back(best->folder);  // Only a better one may replace it.
  }
  if (is_only_local(paths, record)) {  // Else the syncer downloads it from the store.
    places.push_back(paths.checkpoint());
  } else {
    places.push_back(paths.checkpoint() / sync::checkpoint::kTermName);
  }
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    const std::int64_t step = store::newest_snapshot_step(cuts_folder(paths, seat));
    if (step > 0 && step > stored_cut(record, seat)) {
      places.push_back(cuts_folder(paths, seat) / store::snapshot_name(step));
    }
  }
  if (const auto snapshot = rescued_snapshot(paths, record)) {
    places.push_back(paths.description());  // An export of the snapshot needs it.
    places.push_back(*snapshot);
  }
  YETO_TRY(make_island_key(paths, record));
  places.insert(places.end(), {paths.island_key(), paths.island_key().concat(".pub")});
  for (const char* who : {"ca", "syncer", "controller"}) {
    places.insert(places.end(), {paths.certificate(who), paths.private_key(who)});
  }
  drop_incomplete_lines(paths);
  for (const FileEntry& file : shown_files(paths)) {
    places.push_back(paths.root / file.name);
  }
  for (const fs::path& place : places) {
    YETO_TRY(link_files(paths.root, place, folder / "run"));
  }
  YETO_ASSIGN(Handover handover, handover_for_head(record, folder / "home"));
  std::vector<std::string>& variables = handover.variables;
  variables.push_back("YETO_OWNER=" + owner_tag());
  variables.push_back(strf("YETO_NODE_TIMEOUT_S={:g}", seconds(rent_config(record).dead)));
  // The launch has reported a failure, and a lost head must be replaced even then.
  const WandbLogin wandb = find_wandb_login(record, false).value_or(WandbLogin{});
  variables.insert(variables.end(), wandb.variables.begin(), wandb.variables.end());
  const std::string_view own = record.run_spec().job.kind.head_extra;
  std::string extras = strf("plot,data,object-store{}{}", own.empty() ? "" : ",", own);
  extras += record.run_spec().wandb != WandbMode::kOff ? ",wandb" : "";
  std::string sdks;
  for (const std::string& cloud : clouds_of(record)) {
    extras += cloud == "modal" ? ",modal" : "";
    sdks += cloud == "modal" ? "" : " " + cloud;
  }
  if (machine.slot.is_rented()) {
    variables.push_back("YETO_HEAD_ADDRESS=" + machine.address);
  }
  YETO_TRY(put_file(folder / "secrets", export_script(variables), 0600));
  return add_program(paths, record, machine.slot,
                     strf("extras={} sdks={}{}", extras, shell_word(sdks), kHead), folder);
}

}  // namespace yeto::fleet
