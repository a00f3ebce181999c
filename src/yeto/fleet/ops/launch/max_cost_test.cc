// SPDX-License-Identifier: Apache-2.0
// The way from --max-cost on a command line, through run.json, to machines that are released.
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/ops/controller/controller.h"
#include "yeto/fleet/ops/ops_testing.h"
#include "yeto/fleet/shape/cost_limit.h"

#include "yeto/fleet/rent/world_testing.h"

namespace yeto::fleet::ops {
namespace {

class MaxCostTest : public OpsTest {
 protected:
  // Launches, then runs the real controller from the run's folder alone, until it exits.
  StoredState run_to_its_end(const std::string& words) {
    Launch launch = prepared(words);
    launch.record.programs.syncer = {put("syncer", "#!/bin/sh\nexec sleep 600")};
    launch.record.programs.finish = {put("finish", "#!/bin/sh")};
    EXPECT_TRUE(write_run(launch, context_));
    const Nanos give_up = monotonic_now() + 120 * kSecond;
    context_.interrupted = [give_up] { return monotonic_now() > give_up; };
    EXPECT_EQ(control_run(launch.paths, controller_record(launch.paths).value(), context_),
              kExitLimit);
    EXPECT_EQ(provider_.alive(), 0U);
    return read_state(launch.paths).value();
  }
};

// box1 costs a dollar a second, and 600 seconds are reserved for ending the run.
TEST_F(MaxCostTest, TheControllerStopsAtTheLimitAndAgainAtANewOneAfterAResume) {
  const StoredState first = run_to_its_end("--gpu ssh:1xcpu@box1 --max-cost 600.5");
  EXPECT_EQ(first.state, RunState::kStopped);
  EXPECT_EQ(first.error, "--max-cost 600.5 is reached");
  EXPECT_GE(first.spent_usd, 0.5);
  EXPECT_EQ(provider_.created, 1);

  const double limit = std::ceil(first.spent_usd) + 601;
  const StoredState second = run_to_its_end(strf("--resume-run demo --max-cost {}", limit));
  EXPECT_EQ(second.error, strf("--max-cost {} is reached", limit));
  EXPECT_GE(second.spent_usd, limit - 600);
  EXPECT_EQ(provider_.created, 2);
}

TEST_F(MaxCostTest, RentedIslandsTrainAndDeliverWithinTheLimit) {
  const RunPaths paths = written(strf("{} --max-cost 100", kRented)).paths;
  const RunRecord record = controller_record(paths).value();
  FleetWorld world(2);
  world.core_config = core_config(record);
  world.config = rent_config(record);
  world.steps_wanted = 1'000'000;
  EXPECT_EQ(world.finish(), kExitLimit);
  EXPECT_GT(world.steps, 0);
  EXPECT_EQ(world.lines("finish"), 1) << "the final merge";
  EXPECT_EQ(world.cloud.alive(), 0);
  EXPECT_LE(world.cloud.billed_usd(world.now), 100);
  EXPECT_GE(world.cloud.billed_usd(world.now), 95);
}

TEST_F(MaxCostTest, TheControllerGetsThePlannedTraffic) {
  const Launch launch = written(strf("{} --snapshot-store gs://b/s --budget 99", kRented));
  const RentConfig config = rent_config(controller_record(launch.paths).value());
  EXPECT_GT(config.store_usd_h, 0);
  EXPECT_DOUBLE_EQ(config.store_usd_h + 2 * config.offers.at(0).front().traffic_usd_h,
                   launch.estimate->plan.figures.training_traffic_usd_h());
}

// The dear host comes first in the file, and would leave no budget for the second island.
TEST_F(MaxCostTest, IslandsOfAPoolTakeItsCheapestHostsAndPayTheirOwnPrices) {
  put("hosts.yaml",
      "- {host: dear, gpu: 1xcpu, pool: lab, price: 10}\n"
      "- {host: cheap, gpu: 1xcpu, pool: lab, price: 1}\n"
      "- {host: fair, gpu: 1xcpu, pool: lab, price: 2}\n");
  EXPECT_TRUE(has(refusal("--gpu 2*ssh:pool/lab --budget 2.5"), "costs 3.00 $/h"));
  const std::string words = "--gpu 2*ssh:pool/lab --budget 10.5 --max-cost 0.4";
  EXPECT_TRUE(has(refusal(words), "set --max-cost above 0.50"));
  Rentals rentals(rent_config(prepared("--gpu 2*ssh:pool/lab --budget 10.5").record), {}, kSecond);
  rentals.start(0, 0);
  rentals.start(1, 0);
  rentals.advance();
  const std::vector<Rental>& rented = rentals.ledger().rentals();
  ASSERT_EQ(rented.size(), 2U);
  EXPECT_EQ(rented[0].offer + " " + rented[1].offer, "ssh:1x1xcpu@cheap ssh:1x1xcpu@fair");
  EXPECT_EQ(rentals.usd_h(), 3);
}

TEST_F(MaxCostTest, AResumeIsRefusedWhileTheLimitIsUsedUp) {
  leave(written("--gpu ssh:1xcpu@box1 --max-cost 1000"),
        {.state = RunState::kStopped, .spent_usd = 450});
  EXPECT_TRUE(has(refusal("--resume-run demo"), "set --max-cost above 1050.00"));
  EXPECT_TRUE(has(refusal("--resume-run demo --max-cost 1050"), "[E_RANGE]"));
  EXPECT_EQ(refusal("--resume-run demo --max-cost 1051"), "accepted");
}

TEST_F(MaxCostTest, ALimitThatAllowsNoTrainingIsRefused) {
  EXPECT_TRUE(has(refusal("--gpu ssh:1xcpu@box1 --max-cost 500"), "set --max-cost above 600.00"));
  // More than the ten minutes of the reserve, but the machines also take time to start.
  const double usd_h = 2 * prepared(kRented).record.offers.at(0).front().usd_h;
  EXPECT_TRUE(has(refusal(strf("{} --max-cost {}", kRented, usd_h / 4)), "before it trains"));
  EXPECT_EQ(refusal(strf("{} --max-cost {}", kRented, usd_h)), "accepted");
}

TEST_F(MaxCostTest, ARentedRunStopsAndDeliversAtTwiceTheTopOfItsRange) {
  const Launch launch = written(strf("{} --tokens 600M", kRented));
  const ShapeAnswer& plan = *launch.estimate;
  const double limit = 2 * job_range(plan.request, plan.plan, job_size(plan))->back().usd.value();
  const RunRecord record = controller_record(launch.paths).value();
  EXPECT_NEAR(record.flags.number("max-cost"), limit, 0.01);
  EXPECT_TRUE(has(plan_summary(plan), strf("limit      {} $", record.flags.text("max-cost"))));

  FleetWorld world(2);
  world.core_config = core_config(record);
  world.config = rent_config(record);
  world.steps_wanted = 1'000'000;
  EXPECT_EQ(world.finish(), kExitLimit);
  EXPECT_EQ(world.lines("finish"), 1) << "the final merge";
  EXPECT_EQ(world.cloud.alive(), 0);
  EXPECT_LE(world.cloud.billed_usd(world.now), limit);
  EXPECT_GE(world.cloud.billed_usd(world.now), 0.9 * limit);
}

TEST_F(MaxCostTest, TheDefaultLimitRisesOnlyWithAFallbackMachineThatWasRented) {
  const auto limit_after_refusals = [&](const RunRecord& record, std::size_t refusals) {
    Rentals rentals(rent_config(record), {}, kSecond);
    rentals.start(0, 0);
    for (Nanos now = kSecond; rentals.ledger().rentals().size() <= refusals; now += kSecond) {
      rentals.set_time(now);
      while (const std::optional<RentOutput> output = rentals.next()) {
        if (const Call* call = std::get_if<Call>(&*output);
            call != nullptr && call->kind == Call::Kind::kCreate) {
          rentals.answer(*call, {.error = Error{ErrorCode::kNoCapacity, "sold out", "", ""}});
        }
      }
      rentals.advance();
    }
    return rentals.limit_usd().value();
  };
  const RunRecord record =
      controller_record(written(strf("{} --tokens 600M", kRented)).paths).value();
  const std::vector<PricedSlot>& offers = record.offers.at(0);
  const double planned = record.flags.number("max-cost");
  EXPECT_EQ(limit_after_refusals(record, 0), planned);
  const std::size_t last = offers.size() - 1;
  ASSERT_GT(offers[last].usd_h, 2 * offers[0].usd_h);
  // This island has half of the fleet's price.
  const double expected = planned * (1 + offers[last].usd_h / offers[0].usd_h) / 2;
  EXPECT_NEAR(limit_after_refusals(record, last), expected, 0.15 * expected);
}

TEST_F(MaxCostTest, AGivenLimitStaysFixedAndNoneRemovesIt) {
  const RentConfig fixed = rent_config(prepared(strf("{} --max-cost 100", kRented)).record);
  EXPECT_EQ(fixed.usd_max, 100);
  EXPECT_EQ(fixed.offers.at(0).back().extra_limit_usd, 0);
  EXPECT_FALSE(rent_config(prepared(strf("{} --max-cost none", kRented)).record).usd_max);
  EXPECT_FALSE(rent_config(prepared("--gpu ssh:1xcpu@box1").record).usd_max);
}

TEST_F(MaxCostTest, AJobOfUnknownSizeGetsAProvisionalLimit) {
  learner_reports(R"({"cache": "aa"})");
  const Launch launch = prepared(kRented);
  EXPECT_TRUE(has(plan_summary(*launch.estimate), "provisional: the price of 12 hours"));
  const double islands_usd = 12 * 2 * launch.record.offers.at(0).front().usd_h;
  EXPECT_NEAR(launch.record.flags.number("max-cost"), islands_usd, 0.3 * islands_usd);
}

TEST_F(MaxCostTest, ARunThatReachedTheDefaultLimitIsResumedWithAsMuchAgain) {
  const Launch first = written(strf("{} --tokens 600M", kRented));
  const double limit = first.record.flags.number("max-cost");
  leave(first, {.state = RunState::kStopped, .spent_usd = limit});
  const Launch resumed = prepared("--resume-run demo");
  EXPECT_NEAR(resumed.record.flags.number("max-cost"), 2 * limit, 0.02);
  EXPECT_TRUE(has(cost_limit_lines(*resumed.estimate), "spent so far"));
}

}  // namespace
}  // namespace yeto::fleet::ops
