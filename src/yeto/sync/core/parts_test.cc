// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/fleet_note.h"
#include "yeto/sync/core/parts_testing.h"
#include "yeto/sync/core/row_assignments.h"
#include "yeto/sync/core/run_recipe.h"

namespace yeto::sync {
namespace {

TEST_F(PartTest, OutboxKeepsTimeFromGoingBackAndGivesEachActionOnce) {
  out.set_time(5);
  out.set_time(3);
  EXPECT_EQ(out.now(), 5);
  out.free_all(out.new_buffers(2));
  EXPECT_EQ(actions<FreeBuffer>().at(1).buffer, 2u);
  EXPECT_TRUE(out.take().empty());
}

TEST_F(PartTest, ModelVoidsWhatAnOlderTermCommittedAboveAFork) {
  model.versions = {9};
  model.forks = {{1, {0}}, {2, {4}}, {3, {7}}};
  EXPECT_EQ(model.valid_versions({{1, 6}}).at(0), 4u);
  EXPECT_EQ(model.valid_versions({{2, 8}}).at(0), 7u);
  EXPECT_EQ(model.valid_versions({{0, 0}}).at(0), 9u);
}

TEST_F(PartTest, CheckpointsKeepTheDurableStepWhenOneFails) {
  model.global_step = 3;
  checkpoints.save(*this);
  EXPECT_EQ(checkpoints.stage(), Checkpoints::Stage::kWritingFirst);
  answer_checkpoint(true);
  model.global_step = 5;
  checkpoints.save(*this);
  EXPECT_EQ(checkpoints.stage(), Checkpoints::Stage::kWriting);
  answer_checkpoint(false);
  EXPECT_TRUE(checkpoints.has_failed());
  EXPECT_EQ(checkpoints.durable_step(), 3u);
  EXPECT_EQ(out.error(), "checkpoint failed: full");
}

TEST_F(PartTest, CheckpointsTryTheFinalOneAlsoAfterAnEarlierFailure) {
  checkpoints.save(*this);
  EXPECT_FALSE(checkpoints.save_final(*this));
  answer_checkpoint(false);
  EXPECT_FALSE(checkpoints.save_final(*this));
  answer_checkpoint(false);
  EXPECT_TRUE(checkpoints.save_final(*this));
}

TEST_F(PartTest, EndingSendsTheFinalWeightsOnceTheyAreDurable) {
  set_layout();
  Member& member = join(0);
  ending.begin_final(*this);
  const std::vector<Action> jobs = out.take();
  ending.on_finals({std::get<MakeFinals>(jobs.at(1)).job, {{1, 16, {}}}, {{7}}});
  ending.send_finals(*this);
  EXPECT_EQ(ending.stage(), Ending::Stage::kFinalsReady);
  checkpoints.on_written({std::get<Checkpoint>(jobs.at(0)).job, true, ""});
  ending.send_finals(*this);
  EXPECT_EQ(actions<SendTransfer>().size(), 1u);
  ending.end_if_acknowledged(*this, false);
  EXPECT_EQ(ending.stage(), Ending::Stage::kSendingFinals);
  ending.on_acknowledgement(member, {0, {0}, {{7}}});
  ending.end_if_acknowledged(*this, false);
  EXPECT_EQ(actions<Ended>().at(0).exit_code, 0);
}

TEST_F(PartTest, EndingKeepsTheFirstReasonAndTheMostUrgentMode) {
  ending.request({wire::FinishMode::kFinish, "first"});
  ending.request({wire::FinishMode::kNow, "second"});
  ending.request({wire::FinishMode::kFinish, "third"});
  EXPECT_EQ(ending.requested_reason(), "first");
  EXPECT_TRUE(ending.is_urgent());
}

TEST_F(PartTest, StartupTakesTheQuorumAfterTheTimeout) {
  options.learners = 2;
  startup.on_join(0);
  startup.try_start({.obstacle = "", .islands = 1});
  EXPECT_EQ(startup.obstacle(), "1 of 2 learners joined");
  out.set_time(options.start_timeout);
  startup.try_start({.obstacle = "", .islands = 1});
  EXPECT_TRUE(startup.is_over());
}

TEST_F(PartTest, FixedRosterFailsOnlyARunThatHasBegun) {
  options.fixed_roster = {0, 1};
  join(0);
  fixed_roster.watch(all_live, false, 0);
  EXPECT_EQ(fixed_roster.pause(), "the fixed roster waits for island 1 (it has not joined)");
  fixed_roster.watch(all_live, false, options.recover_timeout);
  EXPECT_FALSE(fixed_roster.failure());
  fixed_roster.watch(all_live, true, options.recover_timeout);
  EXPECT_TRUE(fixed_roster.failure());
}

TEST_F(PartTest, InitialWeightsTakeAnotherDonorAndReuseTheLayout) {
  InitialWeights initial(options, true, out, roster, model, broadcaster);
  const Member& donor = join(0);
  join(1);
  initial.advance();
  EXPECT_EQ(messages<wire::Pull>().at(0).fragment, wire::kLayoutFragment);
  wire::Offer offer;
  offer.kind = wire::TransferKind::kLayout;
  initial.on_offer({1, offer}, donor);
  initial.on_arrival({1, offer.transfer, 0, true});
  EXPECT_TRUE(initial.on_layout({actions<LoadLayout>().at(0).job, test_layout(1), ""}));
  roster.disconnect(1);
  initial.drop_donor(0, "it left");
  out.take();
  initial.advance();
  const Send pull = actions<Send>().at(0);
  EXPECT_EQ(pull.conn, 2u);
  EXPECT_EQ(std::get<wire::Pull>(pull.message).fragment, 0u);
}

TEST_F(PartTest, BroadcasterWaitsBeforeItRepeatsAFailedTransfer) {
  set_layout();
  join(0);
  broadcaster.publish(0, {1, 16, {}});
  broadcaster.join(0, {std::nullopt});
  broadcaster.send(false);
  EXPECT_FALSE(broadcaster.on_sent({1, actions<SendTransfer>().at(0).ticket, false}));
  broadcaster.send(false);
  EXPECT_TRUE(out.take().empty());
  out.set_time(kSecond);
  broadcaster.send(false);
  EXPECT_TRUE(broadcaster.on_sent({1, actions<SendTransfer>().at(0).ticket, true}));
  EXPECT_TRUE(broadcaster.queue().complete(0));
}

TEST_F(PartTest, PushesCountAnUploadAsLateOnceItsRoundHasClosed) {
  Ledger ledger;
  Pushes pushes(options, 1, out, roster, ledger);
  wire::Offer offer;
  offer.round = 1;
  offer.bytes = 16;
  offer.c_tokens = 100;
  pushes.accept({1, offer}, join(0), Timing::kInTime);
  EXPECT_EQ(pushes.late_bytes(), 0u);
  pushes.end_attempt(Attempt{}, Timing::kLate);
  EXPECT_EQ(pushes.late_bytes(), 16u);
  const IncomingPush broken = pushes.take_broken_off(1).at(0);
  pushes.discard(broken.offer, broken.buffer);
  EXPECT_EQ(pushes.late_bytes(), 0u);
  EXPECT_EQ(ledger, (Ledger{.pushed = 100, .dropped = 100}));
}

TEST_F(PartTest, FleetNoteIsNotDurableByACheckpointThatBeganBeforeIt) {
  FleetNote note(options.term, out, roster, checkpoints);
  checkpoints.save(*this);
  note.take(join(0), {.term = options.term, .revision = 1, .text = {42}});
  for (const int durable : {0, 1}) {
    answer_checkpoint(true);
    note.send(all_live);
    EXPECT_EQ(messages<wire::Note>().at(0).durable, durable);
    checkpoints.save(*this);
  }
}

TEST_F(PartTest, RowLedgerGivesTheRowsOfALostIslandOutAgain) {
  options.data_leases = true;
  wire::Data request;
  request.action = wire::DataAction::kRequest;
  request.count = 4;
  request.rows = 10;
  EXPECT_FALSE(rows.on_message(join(0), request, false));
  rows.forget_process(0);
  EXPECT_FALSE(rows.on_message(join(1), request, false));
  EXPECT_EQ(messages<wire::Data>().at(1).first, 0u);
  request.rows = 11;
  EXPECT_TRUE(rows.on_message(join(2), request, false));
}

TEST_F(PartTest, RunRecipeKeepsTheFirstOneAndTheLowerLimit) {
  options.total_steps = 5;
  RunRecipe recipe(options, rows);
  wire::Recipe offered;
  offered.training.max_steps = 8;
  recipe.accept(join(0), offered);
  EXPECT_EQ(recipe.objection(1, offered), "");
  offered.training.batch = 2;
  EXPECT_NE(recipe.objection(1, offered), "");
  EXPECT_EQ(recipe.total_steps(0), 5u);
  EXPECT_FALSE(recipe.is_complete(4, 0));
  EXPECT_TRUE(recipe.is_complete(5, 0));
}

TEST(RowAssignmentsTest, AnIslandKeepsTheRowsThatItTrainedAhead) {
  const auto span = [](std::uint64_t first, std::uint64_t count) {
    return wire::RowSet(wire::RowSpan{first, count});
  };
  RowAssignments assignments;
  BatchPlan plan;
  plan.quotas = {{0, {.samples = 2}}, {1, {.samples = 2, .ahead = 2}}};
  assignments.deal(plan, span(0, 4), span(4, 4));
  assignments.deal(plan, span(4, 4), {});
  EXPECT_EQ(assignments.of(1).quota, span(4, 2));
  EXPECT_EQ(assignments.of(0).quota, span(6, 2));
  EXPECT_EQ(plan.quotas.at(1).ahead, 0u);
}

}  // namespace

}  // namespace yeto::sync
