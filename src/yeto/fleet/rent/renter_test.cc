// SPDX-License-Identifier: Apache-2.0
// Goal: what Renter adds to Rentals: its clock, and what it lets into journal and logs. Method: a
// provider that answers at once; this program has a wall clock of its own, which a test can set.
#include "yeto/fleet/rent/renter.h"

#include <dlfcn.h>
#include <gtest/gtest.h>

#include <atomic>
#include <ctime>
#include <thread>

#include "yeto/base/folder_testing.h"

namespace {
std::atomic<std::time_t> wall_ahead_s = 0;
}  // namespace

extern "C" int clock_gettime(clockid_t clock, timespec* time) noexcept {
  static const auto real =
      reinterpret_cast<int (*)(clockid_t, timespec*)>(::dlsym(RTLD_NEXT, "clock_gettime"));
  const int result = real(clock, time);
  time->tv_sec += clock == CLOCK_REALTIME ? wall_ahead_s.load() : 0;
  return result;
}

namespace yeto::fleet {
namespace {

constexpr const char* kKey = "opensesame123";

class Obliging : public Provider {
 public:
  Status check(const Slot&) override { return Unit{}; }
  Result<Machine> create(const Machine& wanted) override {
    if (wanted.slot.cloud == "gcp") {
      return fail(ErrorCode::kPermission, strf("the key {} is wrong", kKey));
    }
    return Machine{wanted.name, wanted.slot, "i-1"};
  }
  Result<std::vector<Machine>> find(const Slot&, const std::string&) override {
    return std::vector<Machine>();
  }
  Status start(const Machine&, const std::filesystem::path&) override { return Unit{}; }
  Result<Presence> observe(const Machine&) override { return presence.load(); }
  Status terminate(const Machine&) override { return Unit{}; }
  Result<std::string> log(const Machine&) override { return output; }
  void cancel() override {}

  std::atomic<Presence> presence = Presence::kUp;
  std::string output = strf("export KEY={}", kKey);
};

RentConfig first_refused_then_rented() {
  RentConfig out;
  out.run = "test-abcdef";
  out.offers[0] = {{{"gcp", 1, 8, "h100"}, 12}, {{"aws", 1, 8, "h100"}, 10}};
  out.began = steady_wall_now();
  out.boot_log_after = 0;
  out.time_max = 12 * 3600 * kSecond;
  return out;
}

class RenterTest : public ::testing::Test {
 protected:
  void SetUp() override {
    renter_.rentals().start(0, 0);
    ASSERT_TRUE(until([&] { return journal_text().find("\"rented\"") != std::string::npos; }));
  }
  void TearDown() override { wall_ahead_s = 0; }
  bool until(const std::function<bool()>& done) {
    for (int turn = 0; turn < 6000 && !done(); ++turn) {
      renter_.step(
          [&](const Event& event) { stops_ += std::holds_alternative<event::Stop>(event); });
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
    return done();
  }
  std::string journal_text() const { return read_text_file(paths_.journal()).value_or(""); }

  testing::TemporaryFolder folder_;
  RunPaths paths_{folder_.path()};
  Journal journal_ = Journal::open(paths_.journal()).value();
  Obliging provider_;
  Renter renter_{
      paths_,
      Rentals(first_refused_then_rented(), {}, steady_wall_now()),
      journal_,
      provider_,
      {.fill = [](const Machine&, const std::filesystem::path&) -> Status { return Unit{}; },
       .secrets = {strf("KEY={}", kKey)}}};
  int stops_ = 0;
};

TEST_F(RenterTest, FB14K9AWallClockThatJumpsEndsNothingAndCostsNothing) {
  constexpr std::time_t kDayS = 86400;
  const double before = wall_now();
  for (const std::time_t jump_s : {kDayS, -kDayS}) {
    wall_ahead_s = jump_s;
    ASSERT_NEAR(wall_now() - before, static_cast<double>(jump_s), 3600);
    int turns = 0;
    until([&] { return ++turns > 10; });
    EXPECT_EQ(stops_, 0) << "--max-hours";
    EXPECT_EQ(journal_text().find("\"ending\""), std::string::npos) << "the limit of booting";
    EXPECT_GT(renter_.rentals().spent_usd(), 0);
    EXPECT_LT(renter_.rentals().spent_usd(), 10) << "the price of an hour";
  }
}

TEST_F(RenterTest, TheLastLinesOfAFailedBootScriptAreReportedMasked) {
  provider_.presence = Presence::kIdle;
  ASSERT_TRUE(until([&] { return journal_text().find("\"ending\"") != std::string::npos; }));
  EXPECT_NE(journal_text().find("its boot script failed: export KEY=*************"),
            std::string::npos);
}

TEST_F(RenterTest, ASourceBuildIsRecognisedInTheBootLog) {
  provider_.output = strf("node 0:\n{}\n", kSourceBuildNotice);
  EXPECT_TRUE(until([&] { return journal_text().find("source_build") != std::string::npos; }));
}

TEST_F(RenterTest, S3WhatAProviderSaysIsMasked) {
  renter_.rentals().close();
  const auto boot_log = [&] { return read_text_file(paths_.provision_log(0, 1)); };
  ASSERT_TRUE(until([&] { return boot_log().has_value(); }));
  EXPECT_EQ(*boot_log(), "export KEY=*************");
  EXPECT_NE(journal_text().find("the key ************* is wrong"), std::string::npos);
  EXPECT_EQ(journal_text().find(kKey), std::string::npos);
}

}  // namespace
}  // namespace yeto::fleet
