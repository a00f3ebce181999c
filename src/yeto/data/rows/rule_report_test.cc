// SPDX-License-Identifier: Apache-2.0
// Goal: what the rules said is counted, listed in reading order whoever reports first, and judged
// by the user's two limits. Method: reports filled by hand.
#include "yeto/data/rows/rule_report.h"

#include <gtest/gtest.h>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

RowPlace place(std::uint64_t number) { return {0, 0, number, strf("a.jsonl:{}", number)}; }

TEST(RuleReport, ListsTheFirstRowsWhateverTheOrder) {
  RuleReport early;
  RuleReport late;
  for (std::uint64_t i = 100; i > 0; --i) {
    (i % 2 == 0 ? early : late).add(Rule::kRole, Verdict::kDrop, place(i), "odd");
  }
  RuleReport one = early;
  one.join(late);
  late.join(early);
  EXPECT_EQ(one.text(), late.text());
  EXPECT_EQ(one.of(Rule::kRole).dropped, 100U);
  ASSERT_EQ(one.of(Rule::kRole).first.size(), kListedPerRule);
  for (std::size_t i = 0; i < kListedPerRule; ++i) {
    EXPECT_EQ(one.of(Rule::kRole).first[i].place.number, i + 1);
  }
  EXPECT_TRUE(
      one.text(2).ends_with("100 rows dropped by rule role (unknown role)\n  a.jsonl:1: odd\n"
                            "  a.jsonl:2: odd\n  … and 98 more\n"))
      << one.text(2);
}

TEST(RuleReport, TooManyBrokenRowsAreRefusedWithTheTable) {
  RuleReport report;
  report.count_read(100);
  for (std::uint64_t i = 1; i <= 5; ++i) {
    report.add(Rule::kRole, Verdict::kDrop, place(i), "odd");
    report.add(Rule::kTooLong, Verdict::kDrop, place(i + 10), "long");
    report.add(Rule::kDuplicate, Verdict::kDrop, place(i + 20), "equal");
  }
  EXPECT_TRUE(report.judge({0.05, false}));
  const Status refused = report.judge({0.01, false});
  ASSERT_FALSE(refused);
  EXPECT_EQ(error_exit_code(refused.error().code), 65);
  EXPECT_EQ(refused.error().what, "5 of 100 rows are invalid, more than --max-dropped 1% allows");
  EXPECT_NE(refused.error().where.find("a.jsonl:5: odd"), std::string::npos);
}

TEST(RuleReport, OneBrokenRowDoesNotRefuseASmallFile) {
  RuleReport report;
  report.count_read(4);
  report.add(Rule::kSchema, Verdict::kDrop, place(1), "odd");
  EXPECT_TRUE(report.judge({kDroppedMaxDefault, false}));
  EXPECT_FALSE(report.judge({0.01, false}));
  EXPECT_FALSE(report.judge({kDroppedMaxDefault, true}));
  report.add(Rule::kRole, Verdict::kDrop, place(2), "odd");
  EXPECT_FALSE(report.judge({kDroppedMaxDefault, false}));
}

TEST(RuleReport, StrictAllowsNothing) {
  RuleReport report;
  report.count_read(100);
  EXPECT_TRUE(report.judge({0.05, true}));
  report.add(Rule::kTail, Verdict::kNote, place(1), "cut");
  EXPECT_TRUE(report.judge({0.0, false}));
  const Status refused = report.judge({0.05, true});
  ASSERT_FALSE(refused);
  EXPECT_EQ(error_exit_code(refused.error().code), 65);
}

TEST(RuleReport, StrictNeitherRefusesNorListsNotesAboutTheTemplateOrTheLength) {
  RuleReport report;
  report.count_read(100);
  for (const Rule rule : {Rule::kCallFormat, Rule::kTurnRewrite, Rule::kTooLong}) {
    report.add(rule, Verdict::kNote, place(1), "");
  }
  EXPECT_TRUE(report.judge({0.05, true}));
  report.add(Rule::kTail, Verdict::kNote, place(1), "cut");
  const Error error = report.judge({0.05, true}).error();
  EXPECT_EQ(error.what, "--strict: 0 rows dropped and 1 noted");
  EXPECT_EQ(error.where.find("call-format"), std::string::npos);
}

TEST(RuleReport, RulesHaveNames) {
  for (std::size_t i = 0; i < kRules; ++i) {
    EXPECT_EQ(rule_of(rule_name(static_cast<Rule>(i))), static_cast<Rule>(i));
  }
  EXPECT_FALSE(rule_of("none"));
}

}  // namespace
}  // namespace yeto::data
