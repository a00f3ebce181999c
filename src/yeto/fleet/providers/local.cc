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

Result<Handle> handle_of(std::int64_t pid) {
  const std::optional<std::uint64_t> start = process_start_time(pid);
  if (!start) {
    return fail(ErrorCode::kNotFound, strf("process {} does not exist", pid));
  }
  return Handle{pid, *start};
}

}  // namespace

void LocalSpawner::create(Intent intent, Done<Handle> done) {
  const std::string token = intent.token;
  if (const auto found = children_.find(token);
      found != children_.end() && !found->second.process.poll()) {
    done(found->second.handle);
    return;
  }
  intent.env.push_back(strf("{}={}", kTokenVariable, token));
  Result<ChildProcess> child = start_logged(std::move(intent), ChildGroup::kOwn);
  if (!child) {
    done(fail(std::move(child).error()));
    return;
  }
  const Handle handle = child_handle(*child);
  children_.erase(token);
  children_.emplace(token, Child{handle, std::move(*child)});
  done(handle);
}

void LocalSpawner::find(std::string token, Done<std::vector<Handle>> done) {
  std::vector<Handle> out;
  for (const std::int64_t pid : processes_with_environment(strf("{}={}", kTokenVariable, token))) {
    if (const Result<Handle> handle = handle_of(pid)) {
      out.push_back(*handle);
    }
  }
  // Children inherit the variable; the oldest is the one that was created.
  std::sort(out.begin(), out.end(), [](const Handle& a, const Handle& b) {
    return std::pair(a.start_time, a.pid) < std::pair(b.start_time, b.pid);
  });
  done(std::move(out));
}

LocalSpawner::Child* LocalSpawner::child_of(const Handle& handle) {
  for (auto& [token, child] : children_) {
    if (child.handle == handle) {
      return &child;
    }
  }
  return nullptr;
}

void LocalSpawner::observe(Handle handle, Done<SpawnReport> done) {
  if (Child* child = child_of(handle)) {
    const std::optional<ExitStatus> ended = child->process.poll();
    done(ended ? SpawnReport{SpawnState::kGone, ended->code, ended->signal} : SpawnReport{});
    return;
  }
  done(SpawnReport{.state = is_alive(handle) ? SpawnState::kUp : SpawnState::kGone});
}

void LocalSpawner::terminate(Handle handle, Force force, Done<Unit> done) {
  if (Child* child = child_of(handle)) {
    child->process.poll();
  }
  // Either the leader is ours, or its pid is free and the group, if there is one, is what it left
  // behind: the system does not give out a pid that is still the number of a group.
  const bool leader = is_alive(handle);
  const bool orphans =
      !leader && !child_start_time(handle.pid) && !group_members(handle.pid).empty();
  if (handle.pid <= 1 || (!leader && !orphans)) {
    done(Unit{});
    return;
  }
  const int signal = force == Force::kKill ? SIGKILL : SIGTERM;
  if (::kill(static_cast<pid_t>(-handle.pid), signal) != 0 && errno != ESRCH) {
    done(fail(io_error("cannot signal the process group", strf("pid {}", handle.pid), errno)));
    return;
  }
  done(Unit{});
}

void LocalSpawner::verify_gone(Handle handle, Done<GoneVerdict> done) {
  if (Child* child = child_of(handle)) {
    child->process.poll();
  }
  if (is_alive(handle)) {
    done(GoneVerdict::kPresent);
    return;
  }
  // Another process with this pid means that ours is gone and so is its group.
  const bool reused = child_start_time(handle.pid).has_value();
  done(reused || group_members(handle.pid).empty() ? GoneVerdict::kGone : GoneVerdict::kPresent);
}

Result<Handle> spawn_detached(const std::vector<std::string>& argv,
                              const std::filesystem::path& log_file) {
  return start_logged({.argv = argv, .log_file = log_file}, ChildGroup::kOwnSession)
      .map(child_handle);
}

}  // namespace yeto::fleet
