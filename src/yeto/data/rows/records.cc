// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/records.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::string_view kBlanks = " \t\r\n";
constexpr std::size_t kHeadOfTooBig = 64;  // enough to recognise a row by

class LineRecords final : public Records {
 public:
  LineRecords(ByteWindow window, std::uint64_t row_bytes_max)
      : window_(std::move(window)), row_bytes_max_(row_bytes_max) {}

  Result<bool> next(Record& out) override {
    for (;;) {
      window_.drop(std::exchange(given_, 0));
      const std::uint64_t offset = window_.offset();
      YETO_ASSIGN(const bool more, find_end());
      if (!more) {
        return false;
      }
      ++number_;
      std::string_view line = head_.empty() ? window_.view().substr(0, given_) : head_;
      if (line.find_first_not_of(kBlanks) == std::string_view::npos && head_.empty()) {
        continue;
      }
      out = {line.substr(0, line.find_last_not_of("\r\n") + 1), number_, offset, !head_.empty()};
      return true;
    }
  }
  std::uint64_t taken() const override { return window_.taken(); }

 private:
  // Sets given_ to the bytes of the line with its end. Of a line that is too long the beginning is
  // kept in head_ and the rest passes by.
  Result<bool> find_end() {
    head_.clear();
    std::size_t searched = 0;
    for (;;) {
      const std::string_view view = window_.view();
      const void* const end = searched == view.size() ? nullptr
                                                      : std::memchr(view.data() + searched, '\n',
                                                                    view.size() - searched);
      given_ = end == nullptr
                   ? view.size()
                   : static_cast<std::size_t>(static_cast<const char*>(end) - view.data()) + 1;
      if (head_.empty() && given_ > row_bytes_max_ + 1) {
        head_ = view.substr(0, kHeadOfTooBig);
      }
      if (end != nullptr) {
        return true;
      }
      searched = given_;
      if (!head_.empty()) {
        window_.drop(std::exchange(given_, 0));
        searched = 0;
      }
      YETO_ASSIGN(const bool more, window_.fill());
      if (!more) {
        return given_ > 0 || !head_.empty();
      }
    }
  }

  ByteWindow window_;
  const std::uint64_t row_bytes_max_;
  std::uint64_t number_ = 0;
  std::size_t given_ = 0;  // bytes of the last line, still in the window
  std::string head_;
};

// The elements of one list at the top of a file.
class ListRecords final : public Records {
 public:
  ListRecords(ByteWindow window, std::string name, std::uint64_t row_bytes_max)
      : window_(std::move(window)), name_(std::move(name)), row_bytes_max_(row_bytes_max) {}

  Result<bool> next(Record& out) override {
    if (ended_) {
      return false;
    }
    window_.drop(std::exchange(given_, 0));
    // The bracket at the beginning (the caller has seen it), later a comma or the closing bracket.
    YETO_ASSIGN(const char mark, next_character());
    window_.drop(1);
    YETO_ASSIGN(const char first, mark == ']' ? Result<char>(mark) : next_character());
    if (mark == ']' || (mark == '[' && first == ']')) {
      window_.drop(mark == ']' ? 0 : 1);
      return end_of_list();
    }
    if (first == ',' || first == ']') {
      return odd("a value is expected");
    }
    const std::uint64_t offset = window_.offset();
    YETO_TRY(find_end());
    const std::string_view text = head_.empty() ? window_.view().substr(0, given_) : head_;
    out = {text.substr(0, text.find_last_not_of(kBlanks) + 1), number_++, offset, !head_.empty()};
    return true;
  }
  std::uint64_t taken() const override { return window_.taken(); }

 private:
  tl::unexpected<Error> odd(std::string_view what) const {
    return fail(ErrorCode::kData,
                strf("{}:{}: the list is not complete JSON: {} at byte {}", name_, number_, what,
                     window_.offset()),
                "", "fix the file, or write one object per line in a .jsonl file");
  }

  // The next character that is no blank; NUL at the end of the file.
  Result<char> next_character() {
    for (;;) {
      const std::string_view view = window_.view();
      const std::size_t at = std::min(view.find_first_not_of(kBlanks), view.size());
      window_.drop(at);
      if (at < view.size()) {
        return window_.view().front();
      }
      YETO_ASSIGN(const bool more, window_.fill());
      if (!more) {
        return '\0';
      }
    }
  }

  Result<bool> end_of_list() {
    ended_ = true;
    YETO_TRY(next_character());
    return window_.view().empty() ? Result<bool>(false) : odd("unexpected text after the list");
  }

  // Sets given_ to the bytes up to the comma or bracket that ends the element.
  Status find_end() {
    head_.clear();
    std::size_t depth = 0;
    bool in_string = false;
    bool escaped = false;
    std::size_t at = 0;
    for (;;) {
      const std::string_view view = window_.view();
      for (; at < view.size(); ++at) {
        const char c = view[at];
        if (in_string) {
          in_string = escaped || c != '"';
          escaped = !escaped && c == '\\';
        } else if (depth == 0 && (c == ',' || c == ']')) {
          return finish(at);
        } else {
          in_string = c == '"';
          depth += c == '{' || c == '[' ? 1 : 0;
          depth -= (c == '}' || c == ']') && depth > 0 ? 1 : 0;
        }
      }
      if (view.size() > row_bytes_max_ || !head_.empty()) {
        head_ = head_.empty() ? std::string(view.substr(0, kHeadOfTooBig)) : head_;
        window_.drop(std::exchange(at, 0));
      }
      YETO_ASSIGN(const bool more, window_.fill());
      if (!more) {
        return odd("unexpected end of file");
      }
    }
  }

  Status finish(std::size_t at) {
    if (head_.empty() && at > row_bytes_max_) {
      head_ = window_.view().substr(0, kHeadOfTooBig);
    }
    given_ = at;
    return Unit{};
  }

  ByteWindow window_;
  const std::string name_;
  const std::uint64_t row_bytes_max_;
  std::uint64_t number_ = 0;
  std::size_t given_ = 0;
  bool ended_ = false;
  std::string head_;
};

// Which encoding with wider units the first bytes speak of; empty for UTF-8.
std::string_view wide_encoding(std::string_view head) {
  const auto begins = [&](std::string_view mark) { return head.starts_with(mark); };
  using namespace std::string_view_literals;
  if (begins("\xff\xfe\0\0"sv) ||
      (head.size() >= 4 && head[0] != '\0' && head.substr(1, 3) == "\0\0\0"sv)) {
    return "UTF-32LE";
  }
  if (begins("\0\0\xfe\xff"sv) || begins("\0\0\0"sv)) {
    return "UTF-32BE";
  }
  if (begins("\xff\xfe"sv) || (head.size() >= 4 && head[1] == '\0' && head[3] == '\0')) {
    return "UTF-16LE";
  }
  if (begins("\xfe\xff"sv) || (head.size() >= 4 && head[0] == '\0' && head[2] == '\0')) {
    return "UTF-16BE";
  }
  return {};
}

}  // namespace

std::unique_ptr<Records> line_records(ByteWindow window, std::uint64_t row_bytes_max) {
  return std::make_unique<LineRecords>(std::move(window), row_bytes_max);
}

Result<std::unique_ptr<Records>> open_records(const SourceFile& file, std::uint64_t row_bytes_max) {
  YETO_ASSIGN(std::unique_ptr<ByteStream> stream, open_bytes(file));
  ByteWindow window(std::move(stream));
  bool more = true;
  while (more && window.view().size() < 4) {
    YETO_ASSIGN(more, window.fill());
  }
  if (const std::string_view encoding = wide_encoding(window.view()); !encoding.empty()) {
    return fail(ErrorCode::kData, strf("{}: the file is {}, not UTF-8", file.name, encoding), "",
                strf("iconv -f {} -t UTF-8 OLD > NEW", encoding));
  }
  if (window.view().starts_with("\xef\xbb\xbf")) {
    window.drop(3);
  }
  if (file.kind == FileKind::kJson) {
    std::size_t at = window.view().find_first_not_of(kBlanks);
    while (at == std::string_view::npos && more) {
      window.drop(window.view().size());
      YETO_ASSIGN(more, window.fill());
      at = window.view().find_first_not_of(kBlanks);
    }
    if (at != std::string_view::npos && window.view()[at] == '[') {
      return std::make_unique<ListRecords>(std::move(window), file.name, row_bytes_max);
    }
  }
  return line_records(std::move(window), row_bytes_max);
}

}  // namespace yeto::data
