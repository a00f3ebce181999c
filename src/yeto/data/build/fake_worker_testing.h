// SPDX-License-Identifier: Apache-2.0
// A text worker for tests, in the test's own program: its tokens are the bytes of the row, and all
// are trained. What a row's text contains decides what happens:
//   DIE            the worker ends at once
//   DIE-ONCE:FILE; the same, unless FILE exists already; makes it
//   DROP           dropped by rule `template`      NOTE  kept, with a note by rule `bos-in-text`
//   TWICE          two samples                     BLANK no target
// The first argument after "fake-worker" can be: refuse, mute (ends without a word), slow (answers
// come after times that differ from worker to worker), begins (its tokenizer has a begin token, 1),
// a FILE's absolute path (all but the worker that makes it are mute).
#pragma once

#include <fcntl.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/process.h"
#include "yeto/base/rng.h"
#include "yeto/data/build/frames.h"

namespace yeto::data {

inline constexpr std::string_view kFakeGreeting =
    R"({"vocabulary":300,"tokenizer_sha256":"aa","template_sha256":"bb","method":"prefix",)"
    R"("begin_id":null,"stop_ids":[10],"stop_texts":["\n"],"knows_developer":false,)"
    R"("versions":{"tokenizers":"1","transformers":"5"},"renderer":1,"self_test":[]})";

inline std::vector<std::string> fake_worker_command(std::string mode = "") {
  return {own_program(), "fake-worker", std::move(mode)};
}

class FakeWorker {
 public:
  explicit FakeWorker(std::string_view mode) : mode_(mode) {}
  int run() {
    std::string frame;
    const bool second = mode_.starts_with('/') && !make_file(std::string(mode_));
    if (mode_ == "mute" || second || !read_frame(frame)) {
      return 7;
    }
    if (mode_ == "refuse") {
      write_frame(
          R"({"error":{"code":"E_MODEL","what":"no template","where":"m","hint":"give one"}})");
      return 0;
    }
    std::string greeting(kFakeGreeting);
    if (mode_ == "begins") {
      greeting.replace(greeting.find("null"), 4, "1");
    }
    write_frame(greeting);
    while (read_frame(frame)) {
      if (mode_ == "slow") {
        ::usleep(static_cast<useconds_t>(random_u64() % 3000));
      }
      if (!frame.starts_with(R"({")")) {  // Changed settings get no reply.
        write_frame(answer(frame));
      }
    }
    return 0;
  }

 private:
  // False if it was there.
  static bool make_file(const std::string& path) {
    return ::open(path.c_str(), O_CREAT | O_EXCL | O_WRONLY, 0600) >= 0;
  }
  static bool read_all(void* to, std::size_t bytes) {
    for (std::size_t done = 0; done < bytes;) {
      const ssize_t got = ::read(0, static_cast<char*>(to) + done, bytes - done);
      if (got <= 0) {
        return false;
      }
      done += static_cast<std::size_t>(got);
    }
    return true;
  }
  static bool read_frame(std::string& out) {
    std::uint32_t bytes = 0;
    if (!read_all(&bytes, sizeof bytes)) {
      return false;
    }
    out.resize(bytes);
    return read_all(out.data(), bytes);
  }
  static void write_frame(const std::string& payload) {
    const std::string frame = frame_of(payload);
    for (std::size_t done = 0; done < frame.size();) {
      const ssize_t sent = ::write(1, frame.data() + done, frame.size() - done);
      if (sent <= 0) {
        ::_exit(8);
      }
      done += static_cast<std::size_t>(sent);
    }
  }
  template <class T>
  static void put(std::string& out, T value) {
    out.append(reinterpret_cast<const char*>(&value), sizeof value);
  }
  static void put_note(std::string& out, std::string_view rule, std::string_view text) {
    put(out, static_cast<std::uint16_t>(rule.size()));
    out += rule;
    put(out, static_cast<std::uint32_t>(text.size()));
    out += text;
  }
  static bool has(std::string_view row, std::string_view word) {
    return row.find(word) != std::string_view::npos;
  }

  static std::string answer(const std::string& frame) {
    ByteReader in(as_bytes_view(frame));
    std::uint32_t rows = 0;
    in.number(rows);
    std::string out;
    put(out, rows);
    if (rows == 0xffffffff) {
      return decoded(in, out);
    }
    for (std::uint32_t i = 0; i < rows; ++i) {
      std::uint32_t bytes = 0;
      ByteView row;
      in.number(bytes);
      in.raw(bytes, row);
      add_row(out, {reinterpret_cast<const char*>(row.data()), row.size()});
    }
    return out;
  }
  static std::string decoded(ByteReader& in, std::string& out) {
    std::vector<std::uint32_t> lists[2];
    for (std::vector<std::uint32_t>& list : lists) {
      std::uint32_t count = 0;
      in.number(count);
      list.resize(count);
      for (std::uint32_t& value : list) {
        in.number(value);
      }
    }
    lists[1].push_back(static_cast<std::uint32_t>(lists[0].size()));
    put(out, static_cast<std::uint32_t>(lists[1].size()));
    std::uint32_t begin = 0;
    for (const std::uint32_t end : lists[1]) {
      put(out, end - begin);
      for (; begin < end; ++begin) {
        out += static_cast<char>(lists[0][begin]);
      }
    }
    return out;
  }
  static void die_where_told(std::string_view row) {
    const std::size_t at = row.find("DIE-ONCE:");
    if (at != std::string_view::npos) {
      const std::string file(row.substr(at + 9, row.find(';', at) - at - 9));
      if (make_file(file)) {
        ::_exit(3);
      }
    } else if (has(row, "DIE")) {
      ::_exit(3);
    }
  }
  static void add_row(std::string& out, std::string_view row) {
    die_where_told(row);
    put(out, std::uint32_t{has(row, "NOTE") ? 1U : 0U});
    if (has(row, "NOTE")) {
      put_note(out, "bos-in-text", "noted");
    }
    put(out, std::uint8_t{has(row, "DROP") ? std::uint8_t{1} : std::uint8_t{0}});
    if (has(row, "DROP")) {
      put_note(out, "template", "it says no");
      return;
    }
    const std::uint32_t samples = has(row, "TWICE") ? 2 : 1;
    put(out, samples);
    for (std::uint32_t i = 0; i < samples; ++i) {
      const auto tokens = static_cast<std::uint32_t>(row.size());
      put(out, tokens);
      for (const char c : row) {
        put(out, std::uint32_t{static_cast<std::uint8_t>(c)});
      }
      put(out, std::uint32_t{has(row, "BLANK") ? 0U : 1U});
      if (!has(row, "BLANK")) {
        put(out, std::uint32_t{1});
        put(out, tokens);
        put(out, 1.0F);
        put(out, std::uint8_t{1});
        put(out, std::uint32_t{1});
      }
    }
  }

  const std::string_view mode_;
};

// main() of a test program that is also its own fake worker.
inline int main_with_fake_worker(int argc, char** argv) {
  if (argc >= 2 && std::string_view(argv[1]) == "fake-worker") {
    return FakeWorker(argc > 2 ? argv[2] : "").run();
  }
  ::testing::InitGoogleTest(&argc, argv);
  return RUN_ALL_TESTS();
}

}  // namespace yeto::data
