// SPDX-License-Identifier: Apache-2.0
// When a lost head is replaced, and what its successor learns from an outdated journal.
#include "yeto/fleet/rent/succession.h"

#include <gtest/gtest.h>

namespace yeto::fleet {
namespace {

constexpr Nanos kOneHour = 3600 * kSecond;

TEST(Succession, NothingIsRentedForARunThatMayHaveFinished) {
  HeadLoss loss{.silence = kSecond, .orphan_timeout = kOneHour};
  EXPECT_EQ(decide_succession(loss), Succession::kReplace);
  loss.silence = kOneHour / 2;
  loss.may_deliver_unseen = true;
  EXPECT_EQ(decide_succession(loss), Succession::kEndRun);
  loss.may_deliver_unseen = false;
  loss.silence = 8 * kOneHour;
  EXPECT_EQ(decide_succession(loss), Succession::kEndRun);
  loss.islands_alive = true;
  EXPECT_EQ(decide_succession(loss), Succession::kReplace);
  loss.delivered = true;
  EXPECT_EQ(decide_succession(loss), Succession::kEndRun);
}

TEST(Succession, HeadsThatKeepFailingAreNotReplacedForEver) {
  HeadLoss loss{.orphan_timeout = kOneHour, .islands_alive = true, .failed_heads = kFailedHeadsMax};
  EXPECT_EQ(decide_succession(loss), Succession::kWait);
  loss.islands_alive = false;
  EXPECT_EQ(decide_succession(loss), Succession::kEndRun);
}

TEST(Succession, AnUnrecordedMachineIsAdoptedAndCountsAgainstTheLimit) {
  const Slot cheap{"aws", 1, 8, "h100"};
  const Slot dear{"gcp", 1, 8, "h100"};
  RentConfig config;
  config.run = "job-abcdef";
  config.offers[0] = {{cheap, 10, 1}, {dear, 30, 1}};
  config.usd_max = 62;
  std::vector<JournalEntry> journal = {{.kind = "rent",
                                        .who = 0,
                                        .attempt = 0,
                                        .token = "job-abcdef-l0-a0",
                                        .what = cheap.text(),
                                        .usd = 10}};
  const std::vector<Machine> listed = {{"job-abcdef-l0-a2", dear, "i-2"},
                                       {"other-abcdef-l0-a7", dear, "i-7"}};
  const Nanos now = 2 * kOneHour;
  std::ranges::copy(catch_up_journal(config, journal, listed, 0, now), std::back_inserter(journal));
  EXPECT_TRUE(catch_up_journal(config, journal, listed, 0, now).empty());

  Rentals rentals(config, journal, now);
  EXPECT_EQ(rentals.holders().at(0).attempt, 2);
  EXPECT_DOUBLE_EQ(rentals.spent_usd(), 2 * (30 + 1));
  rentals.advance();
  bool stops = false;
  while (const std::optional<RentOutput> output = rentals.next()) {
    const auto* event = std::get_if<Event>(&*output);
    stops = stops || (event != nullptr && std::holds_alternative<event::Stop>(*event));
  }
  EXPECT_TRUE(stops);
}

}  // namespace
}  // namespace yeto::fleet
