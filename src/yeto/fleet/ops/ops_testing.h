// SPDX-License-Identifier: Apache-2.0
// A temporary home with a model folder, a dataset, a fake provider, and a shell script as Python.
#pragma once

#include <gtest/gtest.h>

#include <cstdlib>
#include <map>

#include "yeto/base/folder_testing.h"
#include "yeto/base/thread.h"
#include "yeto/base/words.h"
#include "yeto/fleet/ops/launch/launch.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {

class FakeProvider : public Provider {
 public:
  Status check(const Slot& slot) override {
    const auto error = errors.find(slot.hosts.empty() ? slot.cloud : slot.hosts.front());
    return error == errors.end() ? Status() : fail(error->second, error->first + " refuses");
  }
  Result<Machine> create(const Machine& wanted) override {
    const MutexLock lock(mutex_);
    Machine& made = machines_[wanted.name] = wanted;
    made.id = strf("i-{}", ++created);
    return made;
  }
  Result<std::vector<Machine>> find(const Slot& slot, const std::string& prefix) override {
    const MutexLock lock(mutex_);
    std::vector<Machine> out;
    for (const auto& [name, one] : machines_) {
      if (one.slot.cloud == slot.cloud && one.slot.hosts == slot.hosts &&
          name.starts_with(prefix)) {
        out.push_back(one);
      }
    }
    return out;
  }
  Status start(const Machine&, const std::filesystem::path&) override { return Unit{}; }
  Result<Presence> observe(const Machine& one) override {
    const MutexLock lock(mutex_);
    return machines_.contains(one.name) ? Presence::kUp : Presence::kGone;
  }
  Status terminate(const Machine& one) override {
    const MutexLock lock(mutex_);
    machines_.erase(ignores_terminate ? "" : one.name);
    return Unit{};
  }
  Result<std::string> log(const Machine&) override { return ""; }
  void cancel() override {}

  std::size_t alive() {
    const MutexLock lock(mutex_);
    return machines_.size();
  }

  std::map<std::string, ErrorCode> errors;  // By host or cloud.
  bool ignores_terminate = false;
  int created = 0;

 private:
  Mutex mutex_;
  std::map<std::string, Machine> machines_ YETO_GUARDED_BY(mutex_);
};

class OpsTest : public ::testing::Test {
 protected:
  // The script runs check.sh for the learner's check, and lists missing modules for doctor.
  static constexpr const char* kPython = R"sh(#!/bin/sh
case "$*" in
  *yeto.wheel*) ;;
  *--check*) . "$YETO_HOME/check.sh";;
  *yeto.self_test*) . "$YETO_HOME/self_test.sh";;
  *yeto.ascend*) [ ! -e "$YETO_HOME/ascend.json" ] || cat "$YETO_HOME/ascend.json";;
  *find_spec*) for name in $3; do [ ! -e "$YETO_HOME/lacks-$name" ] || printf "$name"; done;;
  *yeto.bridge*) . "$YETO_HOME/bridge.sh";;
  *metadata*) printf 1.0;;
  *"pip install"*) rm "$YETO_HOME"/lacks-*;;
  *) exit 1;;
esac
)sh";
  // Answers a launch's question for its logins, and fails at any other.
  static constexpr const char* kBridgeWithoutLogins = R"sh(
while read -r line; do
  case "$line" in *'"newer"'*) ;; *) exit 2;; esac
  id=$(echo "$line" | sed 's/.*"id": *\([0-9]*\).*/\1/')
  printf '{"jsonrpc":"2.0","id":%s,"result":%s}\n' "$id" \
    '{"history":"","clouds":[],"head_files":{},"head_lines":"","own_lines":""}'
done
)sh";
  // Two rented islands, priced from the built-in catalogue. The address is never contacted.
  static constexpr const char* kRented =
      "--gpu 2*aws:8xh100 --model llama31-8b --offline --controller local "
      "--syncer-public-addr syncer.invalid:29400";

  OpsTest() {
    ::setenv("YETO_HOME", home_.path().c_str(), 1);
    ::setenv("YETO_PYTHON", put("python", kPython).c_str(), 1);
    std::filesystem::create_directory(home_ / "model");
    put("rows.jsonl", "{}\n");
    put("bridge.sh", kBridgeWithoutLogins);
    put("hosts.yaml", "- {host: box1, gpu: 1xcpu, price: 3600}\n- {host: box2, gpu: 1xcpu}\n");
    learner_reports(R"({"rows": 12, "steps": 400, "cache": "aa"})");
    context_.say = [this](const std::string& text) { said_ += text; };
    context_.provider = &provider_;
  }
  ~OpsTest() override {
    ::unsetenv("YETO_HOME");
    ::unsetenv("YETO_PYTHON");
  }

  std::string put(const std::string& name, const std::string& text) {
    EXPECT_TRUE(write_file_atomic(home_ / name, text, 0755));
    return home_ / name;
  }
  void learner_reports(const std::string& json) { put("check.sh", "echo '" + json + "'"); }

  static FlagValues flags(config::Verb verb, const std::string& words) {
    const config::ParsedLine line =
        config::parse_line(verb, words.empty() ? std::vector<std::string>() : split(words, ' '));
    EXPECT_TRUE(line.errors.empty()) << line.errors.front().text();
    return line.values;
  }
  // Prepares a run called "demo"; --data, and --model unless it is given, are added.
  Outcome<Launch> prepare(std::string words) {
    if (!words.starts_with("--resume-run")) {
      words += strf(" --cluster-prefix demo --data {}/rows.jsonl", home_.path().string());
      words += has(words, "--model ") ? "" : " --model " + (home_ / "model").string();
    }
    return prepare_launch(config::parse_line(config::kLaunch, split(words, ' ')), context_);
  }
  Launch prepared(const std::string& words) {
    const Outcome<Launch> launch = prepare(words);
    EXPECT_TRUE(launch) << launch.error().text;
    return launch.value();
  }
  Launch written(const std::string& words) {
    Launch launch = prepared(words);
    const Status done = write_run(launch, context_);
    EXPECT_TRUE(done) << done.error().text();
    return launch;
  }
  // The text of every error of a launch that must fail.
  std::string refusal(const std::string& words) {
    const Outcome<Launch> launch = prepare(words);
    return launch ? "accepted" : launch.error().text;
  }
  // Leaves the run as a controller would that has written this state and exited.
  void leave(const Launch& launch, StoredState state) const {
    state.name = launch.record.name;
    state.run_id = launch.record.run_id;
    EXPECT_TRUE(write_next_state(launch.paths, state));
    EXPECT_TRUE(context_.registry.release(state.name, state.run_id));
  }

  static ::testing::AssertionResult has(const std::string& text, const std::string& part) {
    return ::testing::AssertionResult(text.find(part) != text.npos) << text;
  }

  testing::TemporaryFolder home_;
  FakeProvider provider_;
  Context context_{Registry(home_ / "runs"), "/bin/false", "1.0"};
  std::string said_;
};

}  // namespace yeto::fleet::ops
