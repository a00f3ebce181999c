// SPDX-License-Identifier: Apache-2.0
// Goal: batches come back whole and in order whatever happens to workers. Method: scripted workers
// that die, refuse and dawdle.
#include "yeto/data/build/worker_pool.h"

#include <signal.h>

#include <filesystem>

#include "yeto/base/format.h"
#include "yeto/data/build/fake_worker_testing.h"

namespace yeto::data {
namespace {

constexpr Nanos kPlenty = 60 * kSecond;

PoolOptions options(std::size_t workers, std::string mode = "") {
  PoolOptions out;
  out.command = fake_worker_command(std::move(mode));
  out.settings = "{}";
  out.workers = workers;
  return out;
}

std::vector<std::string> numbered_rows(int batch, int rows) {
  std::vector<std::string> out;
  for (int i = 0; i < rows; ++i) {
    out.push_back(strf("batch {} row {}", batch, i));
  }
  return out;
}

std::string text_of(const EncodedRow& row) {
  std::string out;
  for (const std::uint32_t id : row.samples.at(0).ids) {
    out += static_cast<char>(id);
  }
  return out;
}

std::vector<EncodedRow> take(WorkerPool& pool) {
  auto batch = pool.next(kPlenty);
  if (!batch || !*batch) {
    ADD_FAILURE() << (batch ? "no batch in time" : batch.error().text());
    return {};
  }
  return std::move(**batch);
}

std::string scratch_file(const std::string& name) {
  const auto path = std::filesystem::temp_directory_path() /
                    strf("yeto-pool-{}-{}-{:x}", ::getpid(), name, random_u64());
  return path.string();
}

TEST(WorkerPool, BatchesComeInOrderFromAnyNumberOfWorkers) {
  for (const std::size_t workers : {1, 2, 5}) {
    WorkerPool pool(options(workers, "slow"));
    int given = 0;
    for (int taken = 0; taken < 40; ++taken) {
      while (given < 40 && !pool.full()) {
        pool.submit(numbered_rows(given, given % 7));
        ++given;
      }
      const std::vector<EncodedRow> rows = take(pool);
      ASSERT_EQ(rows.size(), static_cast<std::size_t>(taken % 7));
      for (std::size_t i = 0; i < rows.size(); ++i) {
        EXPECT_EQ(text_of(rows[i]), strf("batch {} row {}", taken, i));
      }
    }
    EXPECT_TRUE(pool.idle());
    EXPECT_EQ(pool.deaths(), 0U);
    EXPECT_LE(pool.pids().size(), workers);
  }
}

TEST(WorkerPool, ASmallJobStartsOneWorker) {
  WorkerPool pool(options(8));
  pool.submit(numbered_rows(0, 3));
  EXPECT_EQ(take(pool).size(), 3U);
  EXPECT_EQ(pool.pids().size(), 1U);
}

TEST(WorkerPool, WorkOfAKilledWorkerIsDoneAgain) {
  WorkerPool pool(options(2));
  int given = 0;
  int killed = 0;
  for (int taken = 0; taken < 30; ++taken) {
    while (given < 30 && !pool.full()) {
      pool.submit(numbered_rows(given++, 5));
    }
    if (taken % 10 == 5) {
      ASSERT_EQ(::kill(pool.pids().back(), SIGKILL), 0);
      ++killed;
    }
    const std::vector<EncodedRow> rows = take(pool);
    ASSERT_EQ(rows.size(), 5U);
    EXPECT_EQ(text_of(rows[4]), strf("batch {} row 4", taken));
  }
  // One that had answered all it was given may go unmissed.
  EXPECT_LE(pool.deaths(), static_cast<std::uint64_t>(killed));
}

TEST(WorkerPool, TheOneWorkerThatCouldBeStartedDoesItAll) {
  const std::string file = scratch_file("first");
  WorkerPool pool(options(2, file));
  const Nanos deadline = monotonic_now() + kPlenty;
  for (int since = 0; since < 200 && monotonic_now() < deadline;) {
    while (!pool.full()) {
      pool.submit(numbered_rows(0, 5));
    }
    ASSERT_EQ(take(pool).size(), 5U);
    since += pool.deaths() >= 3 ? 1 : 0;
  }
  EXPECT_EQ(pool.deaths(), 3U);
  EXPECT_EQ(pool.pids().size(), 1U);
  std::filesystem::remove(file);
}

TEST(WorkerPool, ABatchThatKilledOnceIsTriedOnceMore) {
  WorkerPool pool(options(1));
  const std::string file = scratch_file("once");
  std::vector<std::string> rows = numbered_rows(0, 8);
  rows[5] += "DIE-ONCE:" + file + ";";
  pool.submit(rows);
  const std::vector<EncodedRow> done = take(pool);
  ASSERT_EQ(done.size(), 8U);
  EXPECT_EQ(text_of(done[5]), rows[5]);
  EXPECT_EQ(pool.deaths(), 1U);
  std::filesystem::remove(file);
}

TEST(WorkerPool, TheRowThatKillsIsFoundAndTheOthersAreKept) {
  WorkerPool pool(options(2));
  std::vector<std::string> rows = numbered_rows(0, 100);
  rows[37] += "DIE";
  pool.submit(rows);
  pool.submit(numbered_rows(1, 2));
  const std::vector<EncodedRow> done = take(pool);
  ASSERT_EQ(done.size(), 100U);
  for (std::size_t i = 0; i < done.size(); ++i) {
    EXPECT_EQ(done[i].killed_worker, i == 37) << i;
  }
  EXPECT_EQ(text_of(done[99]), "batch 0 row 99");
  EXPECT_EQ(take(pool).size(), 2U);
}

TEST(WorkerPool, ASilentWorkerCountsAsDead) {
  PoolOptions impatient = options(1);
  impatient.command = {"/bin/sleep", "1000"};
  impatient.patience = 20 * kMillisecond;
  const auto greeting = WorkerPool(impatient).greeting();
  ASSERT_FALSE(greeting);
  EXPECT_EQ(greeting.error().code, ErrorCode::kSetup);
}

TEST(WorkerPool, ARefusalOfTheWorkerKeepsItsWords) {
  const auto greeting = WorkerPool(options(1, "refuse")).greeting();
  ASSERT_FALSE(greeting);
  EXPECT_EQ(greeting.error().code, ErrorCode::kModel);
  EXPECT_EQ(greeting.error().what, "no template");
  EXPECT_EQ(greeting.error().hint, "give one");
}

TEST(WorkerPool, FurtherWorkersOpenTheFilesThatTheFirstHasFound) {
  Greeting greeting;
  const std::string settings = R"({"keep_empty":false,"model":"org/name"})";
  EXPECT_EQ(settings_for_more(settings, greeting), settings);
  greeting.folder = "/hub/name";
  EXPECT_EQ(settings_for_more(settings, greeting), R"({"keep_empty":false,"model":"/hub/name"})");
}

TEST(WorkerPool, WorkersThatEndWithoutAWordAreNotStartedForEver) {
  const auto greeting = WorkerPool(options(1, "mute")).greeting();
  ASSERT_FALSE(greeting);
  EXPECT_EQ(greeting.error().code, ErrorCode::kSetup);
  EXPECT_NE(greeting.error().where.find("exit 7"), std::string::npos) << greeting.error().text();
}

TEST(WorkerPool, TokensAreDecodedInPiecesWhileRowsAreAtWork) {
  WorkerPool pool(options(1));
  pool.submit(numbered_rows(0, 3));
  const std::vector<std::uint32_t> ids = {'a', 'b', 'c', 'd'};
  const std::vector<std::uint32_t> cuts = {1, 3};
  const auto pieces = pool.decode(ids, cuts);
  ASSERT_TRUE(pieces) << pieces.error().text();
  EXPECT_EQ(*pieces, (std::vector<std::string>{"a", "bc", "d"}));
  EXPECT_EQ(take(pool).size(), 3U);
}

TEST(WorkerFrames, DamagedAnswersAreRefused) {
  std::string good;
  const auto put = [&](auto value) {
    good.append(reinterpret_cast<const char*>(&value), sizeof value);
  };
  for (const std::uint32_t value : {1U, 0U}) {  // rows, notes
    put(value);
  }
  put(std::uint8_t{0});
  for (const std::uint32_t value : {1U, 2U, 5U, 6U, 1U, 1U, 2U}) {  // samples, ids, a span of 1 … 2
    put(value);
  }
  put(1.0F);
  put(std::uint8_t{1});
  put(0U);  // the span's message
  ASSERT_TRUE(parse_rows_reply(as_bytes_view(good), 1));
  EXPECT_FALSE(parse_rows_reply(as_bytes_view(good), 2));
  EXPECT_FALSE(parse_rows_reply(as_bytes_view(good + "x"), 1));
  for (std::size_t bytes = 0; bytes < good.size(); ++bytes) {
    EXPECT_FALSE(parse_rows_reply(as_bytes_view(good.substr(0, bytes)), 1)) << bytes;
  }
  std::string beyond = good;
  beyond[33] = 3;  // the span's end, in a sample of two tokens
  EXPECT_FALSE(parse_rows_reply(as_bytes_view(beyond), 1));
}

}  // namespace
}  // namespace yeto::data
