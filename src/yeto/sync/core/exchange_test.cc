// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/parts_testing.h"
#include "yeto/wire/state.h"

namespace yeto::sync {
namespace {

// A started run whose only island trains, and has the weights.
class ExchangeTest : public PartTest {
 protected:
  Member& start(ExchangeMode mode) {
    options.exchange = mode;
    options.durability = Durability::kInterval;
    exchange = make_exchange({options, out, roster, model, budget, broadcaster, checkpoints, rows,
                              ending, fixed_roster, startup});
    set_layout();
    exchange->on_layout();
    Member& member = join(0);
    roster.beat(1, {.local_step = 8, .tokens = 0, .phase = wire::Phase::kTrain, .step_time_s = 1.0},
                0);
    broadcaster.join(0, {0});
    startup.try_start({.obstacle = "", .islands = 1});
    return member;
  }
  static wire::Recipe recipe() {
    wire::Recipe it;
    it.training.batch = 4;
    it.training.tensors = {0};
    return it;
  }
  void upload(Member& member, const wire::Offer& offer) {
    exchange->on_offer({1, offer}, member);
    exchange->on_event(
        TransferArrived{1, offer.transfer, actions<AcceptTransfer>().at(0).buffer, true});
  }
  // Answers the pull of round 1, and lets its merge succeed.
  Merge complete_round(Member& member, std::optional<wire::GradientPush> gradient) {
    wire::Offer offer;
    offer.kind = wire::TransferKind::kPush;
    offer.term = options.term;
    offer.round = 1;
    offer.bytes = model.push_bytes(0);
    offer.c_tokens = 100;
    offer.gradient = gradient;
    upload(member, offer);
    const InspectPush inspection = actions<InspectPush>().at(0);
    exchange->on_event(PushInspected{inspection.job, inspection.buffer, true, 1.0});
    exchange->advance();
    const Merge merge = actions<Merge>().at(0);
    exchange->on_event(Merged{merge.job, true, {merge.image, offer.bytes, {}}, {}});
    EXPECT_EQ(exchange->state().global_step, 1u);
    EXPECT_EQ(exchange->state().ledger, (Ledger{.pushed = 100, .merged = 100}));
    return merge;
  }

  std::unique_ptr<Exchange> exchange;
};

TEST_F(ExchangeTest, WeightRoundsMergeWithoutARecipe) {
  Member& member = start(ExchangeMode::kWeights);
  EXPECT_TRUE(exchange->on_message(member, recipe()));
  exchange->advance();
  EXPECT_FALSE(messages<wire::Pull>().at(0).gradient);
  EXPECT_FALSE(complete_round(member, std::nullopt).step);
}

TEST_F(ExchangeTest, GradientRoundsWaitForARecipeAndThenStepItsOptimizer) {
  Member& member = start(ExchangeMode::kGradients);
  exchange->advance();
  EXPECT_TRUE(out.take().empty());
  EXPECT_FALSE(exchange->on_message(member, recipe()));
  exchange->advance();
  EXPECT_TRUE(messages<wire::Pull>().at(0).gradient);
  const Merge merge = complete_round(member, wire::GradientPush{.samples = 4, .denominator = 40});
  EXPECT_EQ(merge.step.value().denominator, 40);
}

TEST_F(ExchangeTest, AnIslandThatTakesTurnsLeavesEvaluationsToAnotherOfTheRunsOwn) {
  Member& slow = start(ExchangeMode::kWeights);
  Member& fast = join(1);
  const auto writer = [&] {
    exchange->on_message(slow, wire::Note{});
    exchange->on_message(fast, wire::Note{});
    exchange->send_updates();
    return messages<wire::Note>().at(0).writer;
  };
  EXPECT_EQ(writer(), 0U);
  slow.takes_turns = true;
  EXPECT_EQ(writer(), 1U);
  fast.profile.is_guest = 1;
  EXPECT_EQ(writer(), 0U);
}

TEST_F(ExchangeTest, LoneIslandCountsWeightsBeforeTheRestOfTheirState) {
  Member& member = start(ExchangeMode::kNone);
  EXPECT_FALSE(exchange->on_message(member, recipe()));
  for (std::uint64_t part = 0; part < 3; ++part) {
    upload(member, wire::state_piece({7, 700, 3, {}, {}}, 4, 4 * part));
    exchange->on_event(StateLoaded{actions<LoadState>().at(0).job, ""});
    EXPECT_EQ(exchange->state().global_step, 7u);
    EXPECT_EQ(exchange->state().cut_upload.has_value(), part < 2);
    EXPECT_EQ(exchange->wants_checkpoint(), part == 2);
  }
}

}  // namespace

}  // namespace yeto::sync
