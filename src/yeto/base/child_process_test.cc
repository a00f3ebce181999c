// SPDX-License-Identifier: Apache-2.0
// Checks the streams, process group, signals and exit status of a child, using /bin/sh as the
// child.
#include "yeto/base/child_process.h"

#include <gtest/gtest.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include "yeto/base/capture.h"
#include "yeto/base/folder_testing.h"

namespace yeto {
namespace {

ChildProcess start_shell(const std::string& script, ChildOptions options = {}) {
  options.argv = {"sh", "-c", script};
  return ChildProcess::start(std::move(options)).value();
}

// Reads up to a newline or the end of the stream.
std::string read_child_line(const FileHandle& from) {
  std::string out;
  char c = 0;
  while (::read(from.get(), &c, 1) == 1 && c != '\n') {
    out += c;
  }
  return out;
}

TEST(ChildProcess, PipesCarryOutputAndStdinIsEmpty) {
  ChildProcess child = start_shell("cat; echo out; echo err >&2; exit 3");
  EXPECT_EQ(read_child_line(child.out()), "out");
  EXPECT_EQ(read_child_line(child.err()), "err");
  EXPECT_EQ(child.wait().text(), "exit 3");
  EXPECT_EQ(child.poll()->code, 3);
}

TEST(ChildProcess, SocketCarriesBothDirectionsAndClosingItEndsStdin) {
  ChildProcess child = start_shell("cat", {.streams = ChildStreams::kSocket});
  ASSERT_TRUE(write_all(child.out().get(), as_bytes_view("ping\n"), "socket"));
  EXPECT_EQ(read_child_line(child.out()), "ping");
  EXPECT_FALSE(child.poll());
  child.out().reset();
  EXPECT_EQ(child.stop(600 * kSecond).code, 0);
}

TEST(ChildProcess, LogFileIsAppendedToAndOwnVariablesOverrideInheritedOnes) {
  const testing::TemporaryFolder folder;
  ASSERT_TRUE(write_file_atomic(folder / "log", std::string_view("old\n")));
  start_shell("echo $HOME; echo ${PATH:+inherited} >&2",
              {.env = {"HOME=own"}, .streams = ChildStreams::kLogFile, .log_file = folder / "log"})
      .wait();
  EXPECT_EQ(*read_text_file(folder / "log"), "old\nown\ninherited\n");
}

TEST(ChildProcess, GroupAndSessionAreAsRequested) {
  const ChildProcess shared = start_shell("exec sleep 600", {.group = ChildGroup::kShared});
  const ChildProcess own = start_shell("exec sleep 600");
  const ChildProcess session = start_shell("exec sleep 600", {.group = ChildGroup::kOwnSession});
  EXPECT_EQ(::getpgid(shared.pid()), ::getpgid(0));
  EXPECT_EQ(::getpgid(own.pid()), own.pid());
  EXPECT_EQ(::getsid(own.pid()), ::getsid(0));
  EXPECT_EQ(::getsid(session.pid()), session.pid());
}

TEST(ChildProcess, OnlyAChildInTheSameGroupInheritsIgnoredSignals) {
  const auto before = ::signal(SIGHUP, SIG_IGN);
  EXPECT_EQ(start_shell("kill -HUP $$", {.group = ChildGroup::kShared}).wait().code, 0);
  EXPECT_EQ(start_shell("kill -HUP $$").wait().text(), "killed by signal 1");
  ::signal(SIGHUP, before);
}

TEST(ChildProcess, StopKillsTheWholeGroup) {
  ChildProcess child = start_shell("sleep 600 & echo started; wait");
  EXPECT_EQ(read_child_line(child.out()), "started");
  EXPECT_EQ(child.stop(0).signal, SIGKILL);
  EXPECT_EQ(read_child_line(child.out()), "") << "the pipe ends only when the grandchild has ended";
}

TEST(ChildProcess, DestructorKillsUnlessAskedToKeepRunning) {
  const pid_t killed = start_shell("exec sleep 600").pid();
  EXPECT_EQ(::waitpid(killed, nullptr, WNOHANG), -1);
  const pid_t kept = start_shell("exec sleep 600", {.keep_running = true}).pid();
  EXPECT_EQ(::waitpid(kept, nullptr, WNOHANG), 0);
  ::kill(kept, SIGKILL);
  ::waitpid(kept, nullptr, 0);
}

TEST(ChildProcess, MissingProgramIsASetupError) {
  const auto child = ChildProcess::start({.argv = {"/no/program"}, .where = "w", .hint = "h"});
  ASSERT_FALSE(child);
  EXPECT_EQ(child.error().text(),
            "error[E_SETUP]: cannot start /no/program: No such file or directory\n"
            "  where: w\n  hint: h\n");
}

TEST(StderrLog, KeepsTheLastFiveLinesIncludingAnUnfinishedOne) {
  ChildProcess child = start_shell("printf '1\\n2\\n3\\n\\n4\\n5\\n6' >&2");
  StderrLog lines("child");
  lines.read_from(child.err());
  EXPECT_EQ(lines.last_lines(), "2 | 3 | 4 | 5 | 6");
  EXPECT_FALSE(child.err());
}

TEST(RunCaptured, ReturnsBothStreamsAndKillsOnRequest) {
  const Captured done = run_captured({"sh", "-c", "echo a; echo b >&2; exit 2"}).value();
  EXPECT_EQ(std::tie(done.exit, done.out, done.err), std::make_tuple(2, "a\n", "b\n"));
  EXPECT_EQ(run_captured({"sleep", "600"}, {}, [] { return false; })->exit, 128 + SIGKILL);
}

}  // namespace
}  // namespace yeto
