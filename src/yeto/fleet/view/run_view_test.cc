// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/run_view.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <array>
#include <fstream>

#include "yeto/base/folder_testing.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;
using Lines = std::vector<std::string>;

class RunViewTest : public ::testing::Test {
 protected:
  static void append(const fs::path& file, std::string_view text) {
    fs::create_directories(file.parent_path());
    std::ofstream(file, std::ios::app) << text;
  }
  // `members` are its flags and islands.
  static void write_record(const RunPaths& paths, std::string_view members) {
    append(paths.run_json(),
           strf(R"({{"schema":"yeto.run/1","name":"a","run_id":"a","versions":{{}},"created_at":1,)"
                R"("programs":{{"syncer":["s"],"learner":["l"],"finish":[],"plot":[]}},{}}})",
                members));
  }
  static void replace(const fs::path& file, std::string_view text) {
    ASSERT_TRUE(write_file_atomic(file, text));
  }
  static Lines read(LineReader& reader) {
    Lines out;
    reader.read([&](std::string_view line) { out.emplace_back(line); },
                [&] { out.emplace_back("restart"); });
    return out;
  }
  static Lines read(LogReader& logs,
                    void (LogReader::*how)(const LogReader::Take&) = &LogReader::read) {
    Lines out;
    (logs.*how)([&](const LogSource& source, std::string_view line) {
      out.push_back(strf("{}|{}", source.label, line));
    });
    return out;
  }
  static std::string round(int version, int island) {
    return strf(R"({{"event":"round","committed":true,"fragment":0,"version":{0},"expected":[0,1],)"
                R"("responded":[{1}],"weights":[{{"seat":{1},"weight":1}}]}})"
                "\n",
                version, island);
  }
  RunPaths add_run(const std::string& name, RunState state) const {
    const RunPaths paths = registry_.create(name, "01MARVGG989JFCT1DCPKDZXG5" + name).value();
    EXPECT_TRUE(write_state(paths, {.name = name, .run_id = "id-" + name, .state = state}));
    append(paths.run_json(), "{}");
    return paths;
  }

  const testing::TemporaryFolder folder_;
  const Registry registry_{folder_ / "runs"};
  const RunPaths run_{folder_ / "demo.abcdef"};
  const fs::path file_ = folder_ / "lines";
  RunView view_{run_};
};

TEST_F(RunViewTest, ASecondReadTakesOnlyWhatWasAppended) {
  LineReader reader(file_);
  EXPECT_FALSE(reader.read([](std::string_view) { FAIL(); }));
  append(file_, "one\n\ntw");
  EXPECT_EQ(read(reader), (Lines{"one", ""}));
  EXPECT_EQ(reader.unfinished(), "tw");
  EXPECT_EQ(read(reader), Lines{});
  const std::string longer_than_a_piece(200'000, 'o');
  append(file_, longer_than_a_piece + "\nthree\n");
  EXPECT_EQ(read(reader), (Lines{"tw" + longer_than_a_piece, "three"}));
  EXPECT_EQ(reader.unfinished(), "");
}

TEST_F(RunViewTest, AFileThatWasTruncatedOrReplacedIsReadAgain) {
  LineReader reader(file_);
  append(file_, "one\ntwo\n");
  read(reader);
  fs::resize_file(file_, 4);
  EXPECT_EQ(read(reader), (Lines{"restart", "one"}));
  replace(file_, "other\nand longer\n");
  EXPECT_EQ(read(reader), (Lines{"restart", "other", "and longer"}));
}

TEST_F(RunViewTest, ALongerCopyAndARepairedLastLineAreNoRestart) {
  LineReader reader(file_);
  append(file_, "one\ntorn");
  read(reader);
  replace(file_, "one\ntwo\n");
  EXPECT_EQ(read(reader), Lines{"two"});
}

TEST_F(RunViewTest, APipeCanBeRead) {
  std::array<int, 2> ends{};
  ASSERT_EQ(::pipe(ends.data()), 0);
  const FileHandle out(ends[0]);
  ASSERT_EQ(::write(FileHandle(ends[1]).get(), "one\n", 4), 4);
  LineReader reader(strf("/dev/fd/{}", out.get()));
  EXPECT_EQ(read(reader), Lines{"one"});
}

TEST_F(RunViewTest, LastLinesCountAnUnfinishedOne) {
  EXPECT_EQ(last_lines(file_, 2), "");
  append(file_, "one\n" + std::string(100'000, 'x') + "\nthree\n");
  EXPECT_EQ(last_lines(file_, 0), "");
  EXPECT_EQ(last_lines(file_, 1), "three\n");
  EXPECT_EQ(last_lines(file_, 2).size(), 100'007U);
  EXPECT_EQ(last_lines(file_, 9).size(), fs::file_size(file_));
  append(file_, "four");
  EXPECT_EQ(last_lines(file_, 2), "three\nfour");
}

TEST_F(RunViewTest, RoundsFollowTheTapeAndDropWhatARestartRolledBack) {
  EXPECT_EQ(view_.rounds().error().code, ErrorCode::kNotFound);
  const std::string second = round(2, 1);
  append(run_.tape(), round(1, 0) + "damaged\n" + second.substr(0, 20));
  Rounds rounds = view_.rounds().value();
  EXPECT_EQ(rounds.islands[1].asked, 1);
  EXPECT_EQ(rounds.damaged_lines, 1U);
  EXPECT_TRUE(rounds.unfinished_line);
  append(run_.tape(), second.substr(20) + R"({"event":"join","seat":1})");
  rounds = view_.rounds().value();
  EXPECT_EQ(rounds.islands[1].merged, 1);
  EXPECT_EQ(rounds.islands[1].joins, 1);
  EXPECT_EQ(rounds.weight, 2);
  EXPECT_FALSE(rounds.unfinished_line);
  append(run_.tape(), "\n{\"event\":\"run\",\"versions\":[1]}\n");
  rounds = view_.rounds().value();
  EXPECT_EQ(rounds.islands[0].merged, 1);
  EXPECT_EQ(rounds.islands[1].merged, 0);
  EXPECT_EQ(rounds.islands[1].joins, 1);
  replace(run_.tape(), round(7, 1));
  rounds = view_.rounds().value();
  EXPECT_EQ(rounds.islands[0].merged, 0);
  EXPECT_EQ(rounds.lines, 1U);
}

TEST_F(RunViewTest, EachMetricComesOnceAndDamagedOnesAreSkipped) {
  std::vector<double> times;
  const auto take = [&](const Metric& metric) { times.push_back(metric.ts); };
  append(run_.metrics(0), "{\"ts\":1}\n[]\n{\"step\":2}\n{\"ts\":");
  view_.metrics(0, take);
  append(run_.metrics(0), "3}\n");
  view_.metrics(0, take);
  view_.metrics(1, take);
  EXPECT_EQ(times, (std::vector<double>{1, 3}));
}

TEST_F(RunViewTest, LogsFollowNewLinesAndNewAttempts) {
  append(run_.syncer_log(), "a\nb\n");
  append(run_.learner_log(10, 0), "c\nhalf");
  append(run_.node_log(2, 0, 1), "d\n");
  append(run_.provision_log(-1, 0), "e\n");
  LogReader logs = view_.logs({.tail = 1});
  EXPECT_EQ(read(logs), (Lines{"syncer|b", "head a0 provision|e", "island 2 a0 n1|d"}));
  append(run_.learner_log(2, 1), "f\ng\n");
  EXPECT_EQ(read(logs), (Lines{"island 2 a1|f", "island 2 a1|g"}));
  EXPECT_EQ(read(logs, &LogReader::finish), Lines{"island 10 a0|half"});
  LogReader some = view_.logs({.syncer = false, .island = 2, .attempt = 0});
  EXPECT_EQ(read(some), Lines{"island 2 a0 n1|d"});
}

TEST_F(RunViewTest, ALogLineWithoutATimeGoesWithTheLineBeforeIt) {
  append(run_.syncer_log(),
         "2020-01-01T10:00:00.000Z old\n  a\n2020-01-01T12:00:00.000Z new\n  b\n");
  LogReader logs = view_.logs({.since = "2020-01-01T11:00"});
  EXPECT_EQ(read(logs), (Lines{"syncer|2020-01-01T12:00:00.000Z new", "syncer|  b"}));
  EXPECT_EQ(log_line_json({"", "learner", 1, 0, 0}, "2020-01-01T12:00:00.000Z \"x\""),
            R"({"schema":"yeto.logs/1","time":"2020-01-01T12:00:00.000Z","stream":"learner",)"
            R"("island":1,"attempt":0,"node":0,"text":"\"x\""})");
}

TEST_F(RunViewTest, CostsFollowTheJournal) {
  fs::create_directories(run_.root);
  Journal journal = Journal::open(run_.journal()).value();
  ASSERT_TRUE(journal.append({.kind = "rent", .who = 0, .token = "m0", .what = "aws", .usd = 2}));
  const Nanos in_an_hour = from_seconds(view_.journal().value().front().ts + 3600);
  Costs costs = view_.costs(in_an_hour).value();
  ASSERT_EQ(costs.machines.size(), 1U);
  EXPECT_NEAR(costs.machines[0].usd, 2, 1e-6);
  EXPECT_EQ(costs.machines[0].working_usd, 0);
  ASSERT_TRUE(journal.append({.kind = "traffic", .usd = 0.5}));
  append(run_.journal(), "damaged\n");
  costs = view_.costs(in_an_hour).value();
  EXPECT_EQ(costs.machines.size(), 1U);
  EXPECT_EQ(costs.traffic_usd, 0.5);
  append(run_.journal(), "and not the last line\n");
  EXPECT_EQ(view_.costs(in_an_hour).error().code, ErrorCode::kDamaged);
}

TEST_F(RunViewTest, StatusWeighsTheLossAndCountsOnlyRunningIslandsForSpeed) {
  append(run_.metrics(0), "{\"step\":1,\"loss\":1,\"targets\":30,\"tok_s\":100}\n{\"step\":2,\"lo");
  append(run_.metrics(1), "{\"step\":1,\"loss\":5,\"targets\":10,\"tok_s\":900}\n");
  ASSERT_TRUE(write_state(run_, {.state = RunState::kRunning,
                                 .phase = "DEGRADED",
                                 .islands = {{0, "RUNNING"}, {1, "WAITING"}}}));
  EXPECT_EQ(view_.status().phase, "CONTROL_LOST");
  ASSERT_TRUE(write_controller(run_, own_handle()));
  const RunStatus status = view_.status();
  EXPECT_EQ(status.phase, "DEGRADED");
  EXPECT_EQ(status.loss, 2);
  EXPECT_EQ(status.tokens_per_s, 100);
  EXPECT_EQ(status.global_step, std::nullopt);
}

TEST_F(RunViewTest, ProgressIsThatOfTheSlowestRunningIslandAndEndsAtOne) {
  append(run_.metrics(0), "{\"step\":5,\"progress\":0.5,\"eta_s\":10}\n");
  append(run_.metrics(1), "{\"step\":4,\"progress\":0.4,\"eta_s\":15}\n");
  append(run_.metrics(2), "{\"step\":1,\"progress\":0.1,\"eta_s\":90}\n");
  StoredState state{.state = RunState::kRunning,
                    .phase = "DEGRADED",
                    .islands = {{0, "RUNNING"}, {1, "RUNNING"}, {2, "WAITING"}}};
  ASSERT_TRUE(write_state(run_, state));
  ASSERT_TRUE(write_controller(run_, own_handle()));
  EXPECT_EQ(view_.status().progress, 0.4);
  EXPECT_EQ(view_.status().eta_s, 15);
  state.state = RunState::kStopped;
  ASSERT_TRUE(write_state(run_, state));
  EXPECT_EQ(view_.status().progress, 0.5);
  EXPECT_EQ(view_.status().eta_s, std::nullopt);
  state.state = RunState::kSucceeded;
  ASSERT_TRUE(write_state(run_, state));
  EXPECT_EQ(view_.status().progress, 1);
}

class ProblemTest : public RunViewTest {
 protected:
  void SetUp() override {
    append(run_.metrics(0), "{\"step\":9,\"tok_s\":100,\"progress\":0.5,\"eta_s\":10}\n");
    ASSERT_TRUE(write_controller(run_, own_handle()));
    ASSERT_TRUE(write_state(run_, state_));
    report(0);
  }
  void report(double age_s, const char* seat = "live", const char* more = "") const {
    replace(run_.status_json(),
            strf(R"({{"phase":"training","global_step":3,"updated_at":{},{}"seats":[)"
                 R"({{"seat":0,"state":"{}","tokens":900,"tokens_now":400}}]}})",
                 wall_now() - age_s, more, seat));
  }
  void hear_head(double age_s) const {
    fs::create_directories(run_.far().root);
    replace(run_.heard(), strf("{:.0f}", wall_now() - age_s));
  }
  // The phase, the state of the island, its speed, and the codes of the problems.
  std::string shown() const {
    const RunStatus run = view_.status();
    std::string out =
        strf("{} {} {}", run.phase, run.islands.at(0).state, run.tokens_per_s.value_or(-1));
    for (const RunProblem& problem : run.problems) {
      out += " " + problem.code;
      EXPECT_NE(problem.next.at(0).find("yeto "), std::string::npos) << problem.code;
    }
    return out;
  }

  StoredState state_{.state = RunState::kRunning, .phase = "TRAINING", .islands = {{0, "RUNNING"}}};
};

TEST_F(ProblemTest, OnlyFreshFiguresAreShown) {
  EXPECT_EQ(shown(), "TRAINING RUNNING 100");
  report(0, "stalled");
  EXPECT_EQ(shown(), "DEGRADED RUNNING -1 island_stalled");
  report(600);
  EXPECT_EQ(shown(), "DEGRADED UNKNOWN -1 syncer_silent");
  EXPECT_EQ(view_.status().eta_s, std::nullopt);
}

TEST_F(ProblemTest, ALongStepIsNoProblem) {
  report(0, "stalled");
  fs::create_directories(run_.learner_log(0, 0).parent_path());
  append(run_.learner_log(0, 0), "training starts\n");
  EXPECT_EQ(shown(), "TRAINING RUNNING -1");
  append(run_.metrics(0), strf("{{\"step\":10,\"ts\":{}}}\n", wall_now() - 400));
  EXPECT_EQ(shown(), "DEGRADED RUNNING -1 island_stalled");
  append(run_.metrics(0), strf("{{\"step\":11,\"ts\":{}}}\n", wall_now() - 100));
  EXPECT_EQ(shown(), "TRAINING RUNNING -1");
}

TEST_F(ProblemTest, AnIslandThatResumedFromAnOlderSnapshotShowsItsOwnCount) {
  append(run_.metrics(0), "{\"event\":\"resume\",\"from_step\":4}\n");
  EXPECT_EQ(shown(), "TRAINING RUNNING -1");
  EXPECT_EQ(view_.status().islands.at(0).tokens, 400);
}

TEST_F(ProblemTest, AStallNamesTheLastError) {
  state_.stall = "no progress";
  ASSERT_TRUE(write_state(run_, state_));
  fs::create_directories(run_.learner_log(0, 0).parent_path());
  append(run_.learner_log(0, 0), "the judge raised HTTPError: 503\n");
  EXPECT_TRUE(view_.status().problems.at(0).message.ends_with("island 0: HTTPError: 503"));
}

TEST_F(ProblemTest, ResumingIsAdvisedOnceAndNotAfterADivergence) {
  for (const int exit : {4, 80}) {
    ASSERT_TRUE(write_state(run_, {.state = RunState::kFailed, .exit = exit}));
    int hints = 0;
    for (const RunProblem& problem : view_.status().problems) {
      ASSERT_FALSE(problem.next.empty()) << problem.code;
      hints += problem.next.back().starts_with("to resume") ? 1 : 0;
    }
    EXPECT_EQ(hints, exit == 4 ? 1 : 0);
  }
}

TEST_F(ProblemTest, ErrorsOfTheSyncerAreShown) {
  report(0, "live", R"("error":"checkpoint failed","checkpoint_copy":{"error":"denied"},)");
  EXPECT_EQ(shown(), "DEGRADED RUNNING 100 syncer_error checkpoint_copy_failed");
}

TEST_F(ProblemTest, TheNewsOfAHeadAreJudgedByTheirAge) {
  hear_head(0);
  EXPECT_EQ(shown(), "TRAINING RUNNING 100");
  hear_head(600);
  report(600);
  EXPECT_EQ(shown(), "CONTROL_LOST UNKNOWN -1 head_silent");
  EXPECT_FALSE(view_.status().dead) << "it may only be out of reach";
  hear_head(0);
  state_.disk_shortage = "the disk is full";
  ASSERT_TRUE(write_state(run_, state_));
  EXPECT_EQ(shown(), "DEGRADED UNKNOWN -1 disk_full syncer_silent");
}

TEST_F(ProblemTest, AResultThatIsStillOnTheHeadIsNamed) {
  hear_head(0);
  ASSERT_TRUE(write_state(run_.far(), {.state = RunState::kSucceeded}));
  EXPECT_EQ(shown(), "DELIVERING UNKNOWN -1 result_on_head");
}

TEST_F(RunViewTest, TheStatusNamesTheAmountAtWhichTheControllerStops) {
  write_record(run_, R"("flags":{"max-cost":{"text":"200"}},"islands":[{"slot":"local:1xcpu"}])");
  ASSERT_TRUE(write_controller(run_, own_handle()));
  ASSERT_TRUE(write_state(run_, {.name = "a",
                                 .state = RunState::kRunning,
                                 .phase = "TRAINING",
                                 .usd_h = 10,
                                 .spent_usd = 105,
                                 .max_cost_usd = 200,
                                 .stop_at_usd = 108,
                                 .updated_at = wall_now()}));
  const std::vector<RunProblem> problems = view_.status().problems;
  const auto budget = std::ranges::find(problems, "budget", &RunProblem::code);
  ASSERT_NE(budget, problems.end());
  EXPECT_TRUE(budget->next.front().starts_with("the run stops at about $108.00"));
}

TEST_F(ProblemTest, AnIslandThatJoinedHasTheNameOfItsNewestMachine) {
  write_record(run_,
               R"("flags":{"external-learners":{"text":"1"}},"islands":[{"slot":"local:1xcpu"}])");
  append(run_.node_log(1, 0, 0), "2020-01-01T12:00:00.000Z node: node name: first\n");
  append(run_.node_log(1, 1, 0), "2020-01-01T12:00:00.000Z node: node name: lab pc\nmore\n");
  EXPECT_EQ(view_.status().islands.at(1).name, "lab pc");
}

constexpr std::string_view kRlRecord =
    R"("flags":{"training-mode":{"text":"rl"}},"islands":[{"slot":"local:1xcpu"},)"
    R"({"slot":"local:1xcpu","spec":{"role":"rollout","program":["r"],"python":"","device":"",)"
    R"("heartbeat":"file"}}])";

TEST_F(RunViewTest, AnRlRunCountsRoundsAndSaysWhoWaits) {
  write_record(run_, kRlRecord);
  EXPECT_EQ(view_.status().rl.value_or(RlStatus{}).round, std::nullopt);
  append(
      run_.metrics(0),
      R"({"ts":1,"event":"rl_eval","when":"before","version":0,"reward":0.5,"pass_at_k":0.75,"k":4})"
      "\n" +
          std::string(5000, '\n') +
          R"({"ts":2,"step":4,"loss":null,"rl":{"reward":0.25,"response_len":3,"policy_lag":1,)"
          R"("clip_fraction":0.125}})"
          "\n"
          R"({"ts":3,"event":"rl_eval","when":"during","version":4,"reward":0.9,"k":4})"
          "\n"
          R"({"ts":4,"event":"rl_state","round":3,"rounds":12,"waiting_for":"samples",)"
          R"("split":{"trainer_ranks":2,"engines":6,"state":"moving"},)"
          R"("buffer_groups":2,"ledger":{"trained":12,"stale":0},"workers":[)"
          R"({"name":"one","alive":true,"version":3,"waiting_for":"a release","note":""},)"
          R"({"name":"two","alive":false,"version":null,"note":"engine restarts"}]})"
          "\n"
          R"({"ts":5,"step":5,"rl":{"rew)");
  EXPECT_TRUE(view_.status().rl.value_or(RlStatus{}).workers.empty()) << "the run is dead";
  ASSERT_TRUE(write_controller(run_, own_handle()));
  const RunStatus status = view_.status();
  EXPECT_EQ(status.global_step, 3);  // The trainer has gone back to a snapshot.
  EXPECT_EQ(status.total_steps, 12);
  EXPECT_EQ(status.loss, std::nullopt);
  EXPECT_EQ(status.islands.at(1).role, "rollout");
  EXPECT_EQ(
      rl_status_text(status.rl.value_or(RlStatus{})),
      "  round 3/12       reward 0.250, response length 3.0 tokens, policy lag 1.0\n"
      "  masked           12.5 % of the tokens were outside the clip range\n"
      "  held-out reward  0.500 before training (pass@4 0.750), 0.900 after round 4 (pass@4 -)\n"
      "  buffer           2 groups ready, 12 trained\n"
      "  split            trainer ranks 2, engines 6; a move is under way\n"
      "  trainer          is waiting for samples\n"
      "  one              is waiting for a release (policy version 3)\n"
      "  two              is not responding (policy version -); engine restarts\n");
  EXPECT_TRUE(read_rl_status(run_, true).workers.empty());
}

TEST_F(RunViewTest, AnRlRunShowsEveryTrainerAndTheNewestScore) {
  for (const int seat : {0, 1}) {
    append(run_.metrics(seat),
           strf(R"({{"ts":{},"event":"rl_eval","when":"during","version":2,"reward":{},"k":1}})"
                "\n"
                R"({{"ts":9,"event":"rl_state","round":{},"rounds":8,"repeated_rounds":{},)"
                R"("ledger":{{"trained":4}}}})"
                "\n",
                5 - seat, seat, 3 + seat, seat));
  }
  const RlStatus status = read_rl_status(run_, false, 2);
  EXPECT_EQ(status.round, 4);
  EXPECT_EQ(status.ledger.at("trained"), 8);
  EXPECT_EQ(rl_status_text(status),
            "  held-out reward  0.000 after round 2 (pass@1 -)\n"
            "  trainer island 0\n"
            "    round 3/8  reward -, response length - tokens, policy lag -\n"
            "    buffer     - groups ready, 4 trained\n"
            "  trainer island 1\n"
            "    round 4/8  reward -, response length - tokens, policy lag -\n"
            "    repeated   1 rounds that the syncer already had were trained again\n"
            "    buffer     - groups ready, 4 trained\n");
}

TEST_F(RunViewTest, TheStepOfSeveralTrainersAgreesWithTheProgress) {
  write_record(run_, R"("flags":{"training-mode":{"text":"rl"}},)"
                     R"("islands":[{"slot":"local:1xcpu"},{"slot":"local:1xcpu"}])");
  for (const int seat : {0, 1}) {
    const int round = 8 - 2 * seat;
    append(run_.metrics(seat), strf(R"({{"ts":1,"step":{},"progress":{},"rl":{{}}}})"
                                    "\n"
                                    R"({{"ts":2,"event":"rl_state","round":{},"rounds":8}})"
                                    "\n",
                                    round, round / 8.0, round));
  }
  ASSERT_TRUE(write_state(run_, {.state = RunState::kRunning,
                                 .phase = "TRAINING",
                                 .islands = {{0, "RUNNING"}, {1, "RUNNING"}}}));
  ASSERT_TRUE(write_controller(run_, own_handle()));
  EXPECT_EQ(view_.status().progress, 0.75);
  EXPECT_EQ(view_.status().global_step, 6);
}

TEST_F(RunViewTest, LogsNameRolloutIslands) {
  write_record(run_, kRlRecord);
  append(run_.learner_log(0, 0), "trains\n");
  append(run_.learner_log(1, 0), "generates\n");
  LogReader logs = view_.logs({});
  EXPECT_EQ(read(logs), (Lines{"island 0 a0|trains", "rollout island 1 a0|generates"}));
}

TEST_F(RunViewTest, ADamagedStateIsShownAsUnknown) {
  append(run_.state_json(), "{\"sta");
  const RunStatus status = view_.status();
  EXPECT_EQ(status.name, "demo");
  EXPECT_EQ(status.state, "unknown");
  EXPECT_EQ(status.spent_usd, std::nullopt);
  EXPECT_NE(status.warnings.at(0).find("state.json"), std::string::npos);
}

TEST_F(RunViewTest, ALimitNeverHidesARunThatIsNotOver) {
  const RunPaths live = add_run("A", RunState::kRunning);
  const RunPaths over = add_run("B", RunState::kSucceeded);
  const RunList list = recent_runs(registry_, 0);
  ASSERT_EQ(list.runs.size(), 1U);
  EXPECT_EQ(list.runs[0].root, live.root);
  EXPECT_EQ(list.hidden, 1U);
  EXPECT_EQ(recent_runs(registry_, std::nullopt).runs.size(), 2U);
  EXPECT_EQ(find_run_by_id(registry_, "id-B").value_or(RunPaths{}).root, over.root);
  EXPECT_FALSE(find_run_by_id(registry_, "id-C"));
}

TEST_F(RunViewTest, TheStoredRunOfTheFirstReleaseIsReadWhole) {
  const RunPaths paths{fs::path(YETO_STORED_RUNS) / "stopped.dzxg5n"};
  EXPECT_TRUE(look_at(paths).record);
  EXPECT_FALSE(glance_at(paths).record);
  RunView view(paths);
  const RunStatus status = view.status();
  EXPECT_EQ(status.state, "STOPPED");
  EXPECT_EQ(status.global_step, 99);
  EXPECT_DOUBLE_EQ(status.loss.value_or(0), 3.0899974171859674);
  EXPECT_EQ(status.islands.at(1).tokens, 9933);
  EXPECT_EQ(status.warnings, Lines{});
  const Rounds rounds = view.rounds().value();
  EXPECT_EQ(rounds.lines, 434U);
  EXPECT_EQ(rounds.damaged_lines, 0U);
  EXPECT_NEAR(rounds.weight, 99, 1e-3);  // The weights of each round add up to 1.
  LogReader logs = view.logs({});
  EXPECT_EQ(read(logs).size(), 203U);
  Lines events;
  view.metrics(0, [&](const Metric& metric) { events.push_back(metric.event); });
  EXPECT_EQ(events.at(0), "eval");
  EXPECT_EQ(events.at(1), "");
  EXPECT_FALSE(view.journal().value().empty());
  EXPECT_TRUE(view.costs(0).value().machines.empty());
}

}  // namespace
}  // namespace yeto::fleet
