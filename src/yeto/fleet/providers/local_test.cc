// SPDX-License-Identifier: Apache-2.0
// Goal: LocalSpawner starts, watches, ends and finds real processes. Waits are bounded and on a
// condition.
#include "yeto/fleet/providers/local.h"

#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>
#include <unistd.h>

#include <filesystem>

#include "yeto/base/clock.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/fleet/providers/process.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

class LocalSpawnerTest : public ::testing::Test {
 protected:
  void SetUp() override {
    std::string name = (fs::temp_directory_path() / "yeto-local-XXXXXX").string();
    ASSERT_NE(::mkdtemp(name.data()), nullptr);
    dir_ = name;
  }
  void TearDown() override {
    for (const Handle& handle : made_) {
      spawner_.signal(handle, Force::kKill);
      EXPECT_TRUE(until([&] { return gone(handle); }));
    }
    fs::remove_all(dir_);
  }
  Result<Handle> run(const std::string& script, const std::string& token = "t") {
    Result<Handle> out =
        spawner_.create(Intent{token, {"/bin/sh", "-c", script}, {"COLOUR=blue"}, dir_ / "log"});
    if (out) {
      made_.push_back(*out);
    }
    return out;
  }
  SpawnReport observe(const Handle& handle) { return spawner_.observe(handle); }
  bool gone(const Handle& handle) { return spawner_.is_gone(handle); }
  template <class Condition>
  static bool until(Condition condition, double limit_s = 20) {
    const Nanos end = monotonic_now() + from_seconds(limit_s);
    while (!condition()) {
      if (monotonic_now() > end) {
        return false;
      }
      ::poll(nullptr, 0, 10);
    }
    return true;
  }
  std::string log() { return read_text_file(dir_ / "log").value_or(""); }

  fs::path dir_;
  LocalSpawner spawner_;
  std::vector<Handle> made_;
};

TEST_F(LocalSpawnerTest, ExitCodeSignalAndOutputAreKept) {
  const Result<Handle> good = run("echo out; echo err >&2; echo $COLOUR $YETO_PROCESS; exit 7");
  ASSERT_TRUE(good) << good.error().text();
  ASSERT_TRUE(until([&] { return observe(*good).state == SpawnState::kGone; }));
  EXPECT_EQ(observe(*good).exit, 7);
  EXPECT_EQ(log(), "out\nerr\nblue t\n");
  const Result<Handle> killed = run("kill -9 $$", "k");
  ASSERT_TRUE(killed);
  ASSERT_TRUE(until([&] { return observe(*killed).state == SpawnState::kGone; }));
  EXPECT_EQ(observe(*killed).signal, SIGKILL);
  EXPECT_FALSE(observe(*killed).exit.has_value());
}

TEST_F(LocalSpawnerTest, AMissingProgramIsNamed) {
  const Result<Handle> out = spawner_.create(Intent{"t", {"/no/such/program"}, {}, dir_ / "log"});
  ASSERT_FALSE(out);
  EXPECT_NE(out.error().what.find("/no/such/program"), std::string::npos);
}

TEST_F(LocalSpawnerTest, ASecondCreateOfALiveTokenReturnsIt) {
  const Result<Handle> first = run("exec sleep 600");
  const Result<Handle> second = run("exec sleep 600");
  ASSERT_TRUE(first && second);
  EXPECT_EQ(*first, *second);
}

TEST_F(LocalSpawnerTest, TheWholeGroupIsEnded) {
  const Result<Handle> handle = run("sleep 600 & echo $!; wait");
  ASSERT_TRUE(handle);
  ASSERT_TRUE(until([&] { return group_members(handle->pid).size() == 2; }));
  EXPECT_FALSE(gone(*handle));
  EXPECT_TRUE(spawner_.terminate(*handle, Force::kAsk));
  EXPECT_TRUE(until([&] { return gone(*handle); }));
  EXPECT_TRUE(group_members(handle->pid).empty());
  EXPECT_EQ(observe(*handle).signal, SIGTERM);
}

TEST_F(LocalSpawnerTest, WorkersOfADeadLeaderAreEndedToo) {
  const Result<Handle> handle = run("sleep 600 & exit 3");
  ASSERT_TRUE(handle);
  ASSERT_TRUE(until([&] { return observe(*handle).state == SpawnState::kGone; }));
  EXPECT_FALSE(gone(*handle)) << "its worker lives";
  spawner_.signal(*handle, Force::kKill);
  EXPECT_TRUE(until([&] { return gone(*handle); }));
}

TEST_F(LocalSpawnerTest, AReusedPidIsNotSignalled) {
  const Result<Handle> handle = run("exec sleep 600");
  ASSERT_TRUE(handle);
  Handle other = *handle;
  other.start_time += 1;  // what a stale record would say
  EXPECT_FALSE(is_alive(other));
  EXPECT_TRUE(spawner_.terminate(other, Force::kKill));
  EXPECT_TRUE(gone(other));
  EXPECT_TRUE(is_alive(*handle));
}

TEST_F(LocalSpawnerTest, AProcessIsFoundByItsToken) {
  const std::string token = strf("find-{}", own_handle().pid);
  const Result<Handle> handle = run("exec sleep 600", token);
  ASSERT_TRUE(handle);
  std::vector<Handle> found;
  // Between fork and exec the environment is still the parent's.
  ASSERT_TRUE(until([&] {
    found = spawner_.find(token);
    return !found.empty();
  }));
  EXPECT_EQ(found, std::vector<Handle>{*handle});
  EXPECT_TRUE(spawner_.find(token + "x").empty());
}

TEST_F(LocalSpawnerTest, AStoppedProcessNeedsTheKill) {
  const Result<Handle> handle = run("exec sleep 600");
  ASSERT_TRUE(handle);
  ASSERT_EQ(::kill(static_cast<pid_t>(handle->pid), SIGSTOP), 0);
  EXPECT_EQ(observe(*handle).state, SpawnState::kUp);
  spawner_.signal(*handle, Force::kKill);
  EXPECT_TRUE(until([&] { return gone(*handle); }));
}

}  // namespace
}  // namespace yeto::fleet
