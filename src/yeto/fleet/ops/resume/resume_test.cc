// SPDX-License-Identifier: Apache-2.0
// The rules of `yeto launch --resume-run`.
#include "yeto/config/config.h"
#include "yeto/fleet/ops/ops_testing.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/store/snapshots.h"

namespace yeto::fleet::ops {
namespace {

class ResumeTest : public OpsTest {
 protected:
  Launch run_in(RunState state) {
    Launch launch = written("--gpu local:1xcpu --epochs 2 --total-steps 50");
    leave(launch, {.state = state});
    return launch;
  }
  static void record(const RunPaths& paths, const std::vector<JournalEntry>& entries) {
    Journal journal = Journal::open(paths.journal()).value();
    for (const JournalEntry& entry : entries) {
      EXPECT_TRUE(journal.append(entry));
    }
  }
  // Records a process as island 0, started by a controller at `location`.
  static void record_island(const RunPaths& paths, const std::string& location, Handle island) {
    record(paths, {{.kind = "controller", .what = location},
                   {.kind = "intent", .who = 0, .attempt = 0, .token = "t"},
                   {.kind = "spawned", .who = 0, .attempt = 0, .token = "t", .handle = island}});
  }
  RunPaths copy_of(const RunPaths& paths) const {
    std::filesystem::copy(
        paths.root, home_ / "copy",
        std::filesystem::copy_options::recursive | std::filesystem::copy_options::copy_symlinks);
    return {home_ / "copy"};
  }
};

TEST_F(ResumeTest, AStoppedRunKeepsItsIdAndItsFirstRecord) {
  const Launch first = run_in(RunState::kStopped);
  const std::string run_json = read_text_file(first.paths.run_json()).value();
  const Launch again = written("--resume-run demo");
  EXPECT_EQ(again.kind, Launch::Kind::kResume);
  EXPECT_EQ(read_text_file(first.paths.run_json()), run_json);
  EXPECT_EQ(read_run_record(first.paths)->resumed, 1);
  EXPECT_EQ(look_at(first.paths).state_text(), "PENDING");
  EXPECT_EQ(context_.registry.read_claim("demo").value_or(Claim{}).run_id, first.record.run_id);
}

TEST_F(ResumeTest, LimitsAndTheOutputCanChangeButNotTheTraining) {
  run_in(RunState::kStopped);
  EXPECT_TRUE(has(refusal("--resume-run demo --seq-len 64"), "--seq-len and --resume-run exclude"));
  const std::string output = home_ / "out";
  const RunRecord record = prepared("--resume-run demo --tokens 1000 --output " + output).record;
  EXPECT_EQ(record.output, output);
  EXPECT_EQ(record.flags.integer("tokens"), 1000);
  EXPECT_FALSE(record.flags.has("epochs") || record.flags.has("total-steps"));
}

constexpr const char* kChosen =
    R"({"steps": 8, "resolved": {"epochs": "2", "inner-lr": "0.0003", "batch-examples": "12", )"
    R"("seq-len": "3072", "weight-decay": "0.01"}})";
constexpr const char* kChosenOtherwise =
    R"({"steps": 80, "resolved": {"epochs": "1", "inner-lr": "0.0009", "batch-examples": "64", )"
    R"("seq-len": "8192", "weight-decay": "0.1"}})";

// The flags that a resumed run must not change.
std::map<std::string, std::string> training_of(const RunRecord& record) {
  std::map<std::string, std::string> out;
  for (const auto& [name, setting] : record.flags.all()) {
    const config::FlagSpec& spec = *config::find_flag(config::kLaunch, name);
    if (spec.affects > config::Affects::kRounding && spec.section != "limits") {
      out[name] = setting.text;
    }
  }
  return out;
}

TEST_F(ResumeTest, AutomaticValuesStayWithAnotherLimitOrFleet) {
  learner_reports(kChosen);
  const Launch first = written("--gpu 2*local:1xcpu");
  EXPECT_EQ(first.record.flags.text("inner-lr"), "0.0003");
  EXPECT_EQ(first.record.flags.find("batch-examples")->origin, "rule");
  leave(first, {.state = RunState::kStopped});
  learner_reports(kChosenOtherwise);
  for (const std::string change : {"", " --epochs 9", " --gpu 3*local:1xcpu"}) {
    const RunRecord record = prepared("--resume-run demo" + change).record;
    EXPECT_EQ(training_of(record), training_of(first.record)) << change;
  }
}

TEST_F(ResumeTest, TheRepeatingFlagsLeaveNothingToChoose) {
  for (const std::string words :
       {"--gpu local:1xcpu", "--gpu local:1xcpu --total-steps 90", "--gpu 2*local:1xcpu",
        "--gpu 3*local:1xcpu --exchange weights", "--gpu 2*local:1xcpu --optimizer sgd",
        "--gpu ssh:1xcpu@box1,ssh:1xcpu@box2", kRented}) {
    learner_reports(kChosen);
    const Launch first = prepared(words + (has(words, "--total-steps") ? " --epochs 2" : ""));
    config::ParsedLine line = config::parse_line(
        config::kLaunch, config::launch_arguments(repeating_flags(first.record)));
    EXPECT_TRUE(line.warnings.empty()) << joined(line.warnings);
    learner_reports(kChosenOtherwise);
    const Outcome<Launch> again = prepare_launch(line, context_);
    ASSERT_TRUE(again) << words << again.error().text;
    EXPECT_EQ(training_of(again->record), training_of(first.record)) << words;
    EXPECT_EQ(again->record.flags.text("epochs"), "2");
  }
}

TEST_F(ResumeTest, AFinishedRunNeedsALimitAboveWhatItReached) {
  const Launch first = run_in(RunState::kSucceeded);
  const auto snapshot = first.paths.island(0) / "snapshots" / store::snapshot_name(30);
  std::filesystem::create_directories(snapshot);
  ASSERT_TRUE(write_file_atomic(snapshot / store::kSnapshotManifest, "{}"));
  EXPECT_TRUE(has(refusal("--resume-run demo"), "has already finished"));
  EXPECT_TRUE(has(refusal("--resume-run demo --epochs 2"), "already reached 2"));
  EXPECT_TRUE(has(refusal("--resume-run demo --local-steps 30"), "already reached 30"));
  EXPECT_EQ(refusal("--resume-run demo --local-steps 31"), "accepted");
}

TEST_F(ResumeTest, ChangedOrMissingDataIsRefused) {
  run_in(RunState::kStopped);
  learner_reports(R"({"cache": "bb"})");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "aa -> bb"));
  std::filesystem::remove(home_ / "rows.jsonl");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "restore it at that path"));
}

TEST_F(ResumeTest, ARunWithoutItsControllerIsTakenOverUnchanged) {
  run_in(RunState::kRunning);
  EXPECT_EQ(prepared("--resume-run demo").kind, Launch::Kind::kTakeOver);
  EXPECT_TRUE(has(refusal("--resume-run demo --max-cost 5"), "its settings cannot change"));
}

TEST_F(ResumeTest, ALiveRunAndOneWithLeftoversAreRefused) {
  const Launch launch = written("--gpu local:1xcpu");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "[E_NAME_TAKEN]"));
  leave(launch, {.state = RunState::kTeardownIncomplete, .phase = "TEARDOWN"});
  EXPECT_TRUE(has(refusal("--resume-run demo"), "[E_TEARDOWN]"));
  EXPECT_TRUE(has(refusal("--resume-run other"), "[E_NOT_FOUND]"));
}

TEST_F(ResumeTest, APidOfAnotherMachineIsNotSignalled) {
  const RunPaths paths = run_in(RunState::kRunning).paths;
  LocalSpawner spawner;
  const Handle stranger =
      spawner.create({"s", {"/bin/sh", "-c", "sleep 600 &"}, {}, home_ / "log"}).value();
  while (spawner.observe(stranger).state == SpawnState::kUp) {
    context_.sleep(0.01);  // The spawner offers no way to wait for an exit.
  }
  // Its group has lost its leader, so no start time tells it from an island's group.
  std::vector<std::string> location = split(location_of(paths), ' ');
  location[1] = "another-boot";
  for (const std::string& elsewhere : {joined(location), std::string()}) {
    record_island(paths, elsewhere, stranger);
    EXPECT_TRUE(tear_down(paths, {}, context_));
    EXPECT_FALSE(spawner.is_gone(stranger)) << elsewhere;
  }
  record_island(paths, location_of(paths), stranger);
  EXPECT_TRUE(tear_down(paths, {}, context_));
  EXPECT_TRUE(spawner.is_gone(stranger));
}

TEST_F(ResumeTest, ACopyOfAnActiveRunOfTheFirstReleaseIsKnownByItsLogs) {
  const Launch launch = written("--gpu local:1xcpu");
  std::filesystem::remove(launch.paths.location());
  LocalSpawner spawner;
  const Handle syncer =
      spawner.create({"s", {"/bin/sleep", "600"}, {}, launch.paths.syncer_log()}).value();
  record_island(launch.paths, "", syncer);
  leave(launch, {.state = RunState::kRunning, .syncer = {syncer}});
  const RunPaths copy = copy_of(launch.paths);
  EXPECT_TRUE(look_at(copy).moved && !look_at(launch.paths).moved);
  EXPECT_EQ(prepared("--resume-run " + copy.root.string()).kind, Launch::Kind::kResume);
  EXPECT_TRUE(tear_down(copy, {}, context_) && is_alive(syncer));
  EXPECT_TRUE(tear_down(launch.paths, {}, context_) && !is_alive(syncer));
}

TEST_F(ResumeTest, ACopyDoesNotTakeTheMachinesOfTheOriginal) {
  const Launch launch = written(kRented);
  const Machine rented{strf("demo-{}-l0-a0", run6(launch.record.run_id)),
                       launch.record.offers.at(0).front().slot};
  ASSERT_TRUE(provider_.create(rented));
  leave(launch, {.state = RunState::kStopped});
  EXPECT_TRUE(has(refusal("--resume-run demo"), "still has the machine " + rented.name));

  record(
      launch.paths,
      {{.kind = "rent", .who = 0, .attempt = 0, .token = rented.name, .what = rented.slot.text()}});
  leave(launch, {.state = RunState::kRunning});
  const RunPaths copy = copy_of(launch.paths);
  EXPECT_TRUE(has(refusal("--resume-run " + copy.root.string()), "yeto down demo --force"));
  EXPECT_FALSE(tear_down(copy, {}, context_));
  EXPECT_EQ(provider_.alive(), 1);
}

TEST_F(ResumeTest, AnotherFleetReplacesTheFlagsAboutMachines) {
  leave(written(strf("{} --on-demand --max-cost 500", kRented)), {.state = RunState::kStopped});
  const RunRecord here = written("--resume-run demo --gpu 2*local:1xcpu").record;
  EXPECT_TRUE(here.offers.empty() && !here.flags.has("syncer-public-addr"));
  EXPECT_EQ(here.flags.integer("ranks"), 1);
  EXPECT_EQ(here.flags.number("max-cost"), 500);
}

TEST_F(ResumeTest, AnotherNumberOfIslandsChangesExchangeQuorumAndKeys) {
  const Launch first = written("--gpu 3*local:1xcpu --quorum 3");
  std::filesystem::create_directories(first.paths.island(2) / "snapshots");
  leave(first, {.state = RunState::kStopped});
  const Launch one = written("--resume-run demo --gpu local:1xcpu");
  EXPECT_EQ(one.record.flags.text("exchange"), "none");
  EXPECT_EQ(one.record.flags.text("quorum"), "auto");
  EXPECT_TRUE(std::filesystem::exists(first.paths.island(2) / "snapshots.1"));
  leave(one, {.state = RunState::kStopped});
  EXPECT_EQ(prepared("--resume-run demo --total-steps 7").record.flags.integer("local-steps"), 7);
  const Launch four = written("--resume-run demo --gpu 4*local:1xcpu");
  EXPECT_EQ(four.record.flags.text("exchange"), "gradients");
  EXPECT_TRUE(std::filesystem::exists(first.paths.seat_key(3)));
}

TEST_F(ResumeTest, ARunWithStateOnItsIslandsKeepsTheirNumber) {
  const std::pair<const char*, const char*> cases[] = {
      {"--gpu 2*local:1xcpu --exchange weights", "its own optimizer"},
      {"--gpu 2*local:1xcpu --data-sharding static", "fixed shard"},
      {"--gpu local:1xcpu --optimizer sgd", "has no sgd"}};
  for (const auto& [flags, reason] : cases) {
    leave(written(flags), {.state = RunState::kStopped});
    EXPECT_TRUE(has(refusal("--resume-run demo --gpu 3*local:1xcpu"), reason)) << flags;
  }
}

TEST_F(ResumeTest, AMoveThatWouldChangeTheBatchIsRefused) {
  learner_reports(R"({"gradient_batch_samples": 6})");
  leave(written("--gpu 2*local:1xcpu"), {.state = RunState::kStopped});
  learner_reports(R"({"gradient_batch_samples": 9})");
  EXPECT_TRUE(has(refusal("--resume-run demo --gpu 3*local:1xcpu"), "from 6 to 9"));
}

TEST_F(ResumeTest, ACopyInThePlaceOfTheLinkMakesWayForIt) {
  const RunPaths first = run_in(RunState::kStopped).paths;
  const std::filesystem::path link = context_.registry.dir() / "demo";
  std::filesystem::remove(link);
  std::filesystem::rename(copy_of(first).root, link);
  EXPECT_EQ(written("--resume-run demo").paths.root, first.root.string() + "-2");
  EXPECT_EQ(std::filesystem::read_symlink(link), first.root.filename().string() + "-2");
  EXPECT_NE(read_text_file(RunPaths{link}.run_token()).value(),
            read_text_file(first.run_token()).value());
}

TEST_F(ResumeTest, ARunWhoseCheckpointWasNotCopiedDoesNotStartFromTheBeginning) {
  const RunPaths copy = copy_of(run_in(RunState::kStopped).paths);
  put("copy/status.json", R"({"schema": "yeto.syncer-status/1", "phase": "ended", "pid": 1,
                              "updated_at": 1, "global_step": 9, "seats": []})");
  EXPECT_TRUE(has(refusal("--resume-run " + copy.root.string()), "copy the whole folder"));
}

}  // namespace
}  // namespace yeto::fleet::ops
