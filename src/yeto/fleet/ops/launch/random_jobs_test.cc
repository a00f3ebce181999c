// SPDX-License-Identifier: Apache-2.0
// Shape, launch, resume and status agree with the controller, for random rented jobs.
#include "yeto/base/rng.h"
#include "yeto/base/sanitizers_testing.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/ops/launch/gather.h"
#include "yeto/fleet/ops/launch/job_size.h"
#include "yeto/fleet/ops/ops_testing.h"
#include "yeto/fleet/view/status.h"

#include "yeto/fleet/rent/world_testing.h"

namespace yeto::fleet::ops {
namespace {

class RandomJobsTest : public OpsTest {
 protected:
  std::string any_of(const std::string& choices) {
    const std::vector<std::string> all = split(choices, '|');
    return all[rng_.below(all.size())];
  }
  // From 3 to 3,000, with as many small amounts as large ones.
  double any_usd() { return std::round(3 * std::pow(1000, rng_.uniform())); }

  std::string any_job() {
    std::string out =
        strf("--offline --data {}/rows.jsonl --tokens 900M --gpu ", home_.path().string());
    out += any_of(
        "aws:1xh100|aws:8xh100|2*aws:8xa100|gcp:8xh100|aws:4xl40s,nebius:8xh100|verda:1xh100");
    out += any_of(
        " --model llama31-8b| --model llama31-8b --lora-r 256| --model smollm2-135m --tuning full");
    out += any_of("|| --control-store s3://b/runs| --no-temporary-bucket");
    out += any_of("|| --on-demand| --head-cost 9");
    return out + strf(" --max-cost {}", any_usd());
  }

  // The commands up to their check of the model and the data, which sets no price.
  Outcome<Launch> launch_of(const std::string& words, std::optional<StoredRun> stored = {}) {
    const FlagValues given = flags(config::kLaunch, words + " --dry-run");
    Gatherer gatherer(given, context_);
    gatherer.facts.stored = std::move(stored);
    YETO_TRY(gatherer.plan_machines());
    YETO_TRY(gatherer.resolve(Stage::kRun));
    return gatherer.launch;
  }
  ShapeAnswer shape_of(const std::string& words) {
    ShapeAnswer answer = plan_run(flags(config::kShape, words), context_).value();
    check_as_launch(answer, context_);
    return answer;
  }

  // Runs the controller until all islands train, and returns the amount at which it will stop.
  static double train(const RunRecord& record, double spent_usd) {
    FleetWorld world(record.seats());
    world.core_config = core_config(record);
    world.config = rent_config(record);
    world.config.began = world.now;
    world.config.earlier_heads_usd = spent_usd;
    world.price_of = [&](const Slot& slot) {  // A job has one kind of island on each cloud.
      const bool is_first = record.offers.at(0).front().slot.cloud == slot.cloud;
      return record.offers.at(is_first ? 0 : record.seats() - 1).front().usd_h;
    };
    world.steps_wanted = 1'000'000;
    world.until([&] {
      return (world.steps > 0 && world.state(record.seats() - 1) == world.state(0)) || world.over();
    });
    EXPECT_GT(world.steps, 0);
    return world.rentals->stop_at_usd().value();
  }

  Rng rng_{20270105};
};

TEST_F(RandomJobsTest, EveryCommandGivesTheControllersStoppingAmount) {
  std::map<std::string, int> seen;
  const int jobs = search_size(1000, 25);
  for (int job = 0; job < jobs && !HasFailure(); ++job) {
    const std::string words = any_job();
    SCOPED_TRACE(words);
    const ShapeAnswer plan = shape_of(words + " --output /data/out");
    const Outcome<Launch> launch = launch_of(words + " --output file:///data/out");
    if (!launch) {
      ASSERT_EQ(plan.chosen.errors.size(), 1U) << launch.error().text;
      EXPECT_EQ(plan.chosen.errors.front().text(), launch.error().text);
      seen["refused launches"] += launch.error().errors.front().flag == "--max-cost" ? 1 : 0;
      continue;
    }
    const RunRecord& record = launch->record;
    EXPECT_EQ(run_record_json(record),
              run_record_json(launch_of(words + " --output /data/out")->record));
    const double stop_usd = train(record, 0);
    ASSERT_TRUE(plan.stop_at_usd && launch->estimate->stop_at_usd);
    EXPECT_NEAR(*plan.stop_at_usd, stop_usd, 0.01);
    EXPECT_NEAR(*launch->estimate->stop_at_usd, stop_usd, 0.01);
    RunLook look;
    look.state = {.max_cost_usd = record.flags.number("max-cost"), .stop_at_usd = stop_usd};
    EXPECT_EQ(status_of(look).stop_at_usd, stop_usd);

    const double spent_usd = stop_usd * rng_.uniform();
    const std::string resume =
        strf("--resume-run demo --max-cost {:.2f}", spent_usd + any_usd() / 3);
    SCOPED_TRACE(strf("{}, after {} $", resume, spent_usd));
    const Outcome<Launch> resumed = launch_of(resume, StoredRun{record, {}, spent_usd});
    if (resumed) {
      EXPECT_NEAR(resumed->estimate->stop_at_usd.value(), train(resumed->record, spent_usd), 0.01);
    } else {
      EXPECT_TRUE(has(resumed.error().text, "set --max-cost above"));
    }
    seen[resumed ? "accepted resumes" : "refused resumes"] += 1;
  }
  for (const char* outcome : {"refused launches", "accepted resumes", "refused resumes"}) {
    EXPECT_GE(seen[outcome], jobs / 20) << outcome;
  }
}

}  // namespace
}  // namespace yeto::fleet::ops
