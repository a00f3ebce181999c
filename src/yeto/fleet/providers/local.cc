// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/providers/local.h"

#include <signal.h>

#include <algorithm>
#include <cerrno>

#include "yeto/base/format.h"
#include "yeto/fleet/providers/process.h"

namespace yeto::fleet {
namespace {

// The process survives this one, so that a new controller can adopt it.
Result<ChildProcess> start_logged(Intent intent, ChildGroup group) {
  return ChildProcess::start({.argv = std::move(intent.argv),
                              .env = std::move(intent.env),
                              .streams = ChildStreams::kLogFile,
                              .group = group,
                              .log_file = intent.log_file,
                              .keep_running = true,
                              .where = intent.log_file.string(),
                              .hint = "check that the program exists and is executable"});
}

Handle child_handle(const ChildProcess& child) {
  return Handle{child.pid(), child_start_time(child.pid()).value_or(0)};
}

}  // namespace

Result<Handle> LocalSpawner::create(Intent intent) {
  const std::string token = intent.token;
  if (const auto found = children_.find(token);
      found != children_.end() && !found->second.process.poll()) {
    return found->second.handle;
  }
  intent.env.push_back(strf("{}={}", kTokenVariable, token));
  YETO_ASSIGN(ChildProcess child, start_logged(std::move(intent), ChildGroup::kOwn));
  const Handle handle = child_handle(child);
  children_.erase(token);
  children_.emplace(token, Child{handle, std::move(child)});
  return handle;
}

std::vector<Handle> LocalSpawner::find(const std::string& token) {
  std::vector<Handle> out;
  for (const std::int64_t pid : processes_with_environment(strf("{}={}", kTokenVariable, token))) {
    if (const std::optional<std::uint64_t> start = process_start_time(pid)) {
      out.push_back({pid, *start});
    }
  }
  // Children inherit the variable; the oldest is the one that was created.
  std::ranges::sort(out, {}, [](const Handle& one) { return std::pair(one.start_time, one.pid); });
  return out;
}

SpawnReport LocalSpawner::observe(Handle handle) {
  for (auto& [token, child] : children_) {
    if (child.handle == handle) {
      const std::optional<ExitStatus> ended = child.process.poll();
      return ended ? SpawnReport{SpawnState::kGone, ended->code, ended->signal} : SpawnReport{};
    }
  }
  return {.state = is_alive(handle) ? SpawnState::kUp : SpawnState::kGone};
}

Status LocalSpawner::terminate(Handle handle, Force force) {
  const int number = force == Force::kKill ? SIGKILL : SIGTERM;
  if (handle.pid > 1 && !is_gone(handle) && ::kill(static_cast<pid_t>(-handle.pid), number) != 0 &&
      errno != ESRCH) {
    return fail(io_error("cannot signal the process group", strf("pid {}", handle.pid), errno));
  }
  return Unit{};
}

bool LocalSpawner::is_gone(Handle handle) {
  observe(handle);  // This reaps a child that has ended.
  // Another process with this pid means that ours is gone and so is its group: the system does not
  // give out a pid that is still the number of a group.
  return !is_alive(handle) && (child_start_time(handle.pid) || group_members(handle.pid).empty());
}

Result<Handle> spawn_detached(const std::vector<std::string>& argv,
                              const std::filesystem::path& log_file) {
  return start_logged({.argv = argv, .log_file = log_file}, ChildGroup::kOwnSession)
      .map(child_handle);
}

}  // namespace yeto::fleet
