// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/records.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/data/rows/json_hints.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

constexpr std::string_view kBlanks = " \t\r\n";
constexpr std::size_t kHeadOfTooBig = 64;  // enough to recognise a row by
constexpr std::string_view kByteOrderMark = "\xef\xbb\xbf";

// Several times as fast as find_first_not_of, which matters for megabytes of empty lines.
std::size_t leading_blanks(std::string_view text) {
  const auto blank = [](char c) { return c == ' ' || c == '\n' || c == '\r' || c == '\t'; };
  return static_cast<std::size_t>(std::find_if_not(text.begin(), text.end(), blank) - text.begin());
}

class LineRecords final : public Records {
 public:
  LineRecords(ByteWindow window, std::uint64_t row_bytes_max, char line_end = '\n')
      : window_(std::move(window)), row_bytes_max_(row_bytes_max), line_end_(line_end) {}

  Result<bool> next(Record& out) override {
    for (;;) {
      window_.drop(std::exchange(given_, 0));
      skip_blank_lines();
      std::uint64_t offset = window_.offset();
      YETO_ASSIGN(const bool more, find_end());
      if (!more) {
        return false;
      }
      ++number_;
      std::string_view line = head_.empty() ? window_.view().substr(0, given_) : head_;
      if (line.starts_with(kByteOrderMark)) {  // of files that were joined
        line.remove_prefix(kByteOrderMark.size());
        offset += kByteOrderMark.size();
      }
      if (head_.empty()) {
        if (leading_blanks(line) == line.size()) {
          continue;
        }
        window_.mark_row();
      }
      out = {line.substr(0, line.find_last_not_of("\r\n") + 1), number_, offset, !head_.empty()};
      return true;
    }
  }
  std::uint64_t taken() const override { return window_.taken(); }

 private:
  void skip_blank_lines() {
    std::string_view blanks = window_.view().substr(0, leading_blanks(window_.view()));
    blanks = blanks.substr(0, blanks.rfind(line_end_) + 1);
    number_ += static_cast<std::uint64_t>(std::count(blanks.begin(), blanks.end(), line_end_));
    window_.drop(blanks.size());
  }

  // Sets given_ to the bytes of the line with its end. Of a line that is too long the beginning is
  // kept in head_ and the rest passes by.
  Result<bool> find_end() {
    head_.clear();
    std::size_t searched = 0;
    for (;;) {
      const std::string_view view = window_.view();
      const void* const end =
          searched == view.size()
              ? nullptr
              : std::memchr(view.data() + searched, line_end_, view.size() - searched);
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
  const char line_end_;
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
      return odd(first == ']' ? "a trailing comma" : "a value is expected");
    }
    const std::uint64_t offset = window_.offset();
    YETO_TRY(find_end());
    if (head_.empty()) {
      window_.mark_row();
    }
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
      const std::size_t at = leading_blanks(view);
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
        return odd(depth > kJsonDepthMax ? "it is nested too deeply" : "unexpected end of file");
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
  if (begins("\0\0\0\0"sv)) {  // What a crash leaves in place of a line.
    return {};
  }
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

// How far the first JSON value of `head` is well-formed.
struct FirstValue {
  std::size_t end = 0;  // includes the blanks after a complete value
  bool complete = false;
};

FirstValue first_value(std::string_view head) {
  JsonTree tree;
  const std::optional<JsonFault> fault = tree.parse(head);
  return fault ? FirstValue{fault->at, !tree.parse(head.substr(0, fault->at))}
               : FirstValue{head.size(), true};
}

// Whether `head` starts a list of objects, and not a line that is followed by others.
bool is_list_of_objects(std::string_view head) {
  if (!head.starts_with('[') || !head.substr(1 + leading_blanks(head.substr(1))).starts_with('{')) {
    return false;
  }
  const FirstValue list = first_value(head);
  const std::size_t line_end = head.find('\n');
  return list.complete ? list.end == head.size()
                       : line_end == std::string_view::npos || list.end > line_end;
}

// Whether `head` starts a pretty-printed object. A row that is merely cut short can swallow the
// row on the next line, but never a third one.
bool is_spread_object(std::string_view head) {
  const std::string_view line = head.substr(0, head.find('\n'));
  if (!head.starts_with('{') || line.size() == head.size() || first_value(line).complete) {
    return false;
  }
  const FirstValue object = first_value(head);
  const std::string_view read = head.substr(0, object.end);
  return object.complete || std::count(read.begin(), read.end(), '\n') > 2;
}

}  // namespace

Status refuse_binary(std::string_view head, const std::string& name) {
  struct Signature {
    std::string_view start;
    std::string_view kind;
    std::string_view hint;
  };
  constexpr Signature kSignatures[] = {
      {"PK\x03\x04", "a ZIP archive or an Excel workbook",
       "unzip it, or save the sheet as CSV UTF-8"},
      {"\xd0\xcf\x11\xe0", "an Excel workbook", "save the sheet as CSV UTF-8"},
      {"\x1f\x8b", "compressed with gzip", "add .gz to its name"},
      {"\x28\xb5\x2f\xfd", "compressed with zstd", "add .zst to its name"},
      {"PAR1\x15", "a Parquet file", "rename it to .parquet"},
      {"version https://git-lfs", "a Git LFS pointer", "download its content with git lfs pull"},
  };
  for (const Signature& signature : kSignatures) {
    if (head.starts_with(signature.start)) {
      return fail(ErrorCode::kData, strf("{}: the file is {}", name, signature.kind), "",
                  std::string(signature.hint));
    }
  }
  return Unit{};
}

std::unique_ptr<Records> line_records(ByteWindow window, std::uint64_t row_bytes_max) {
  return std::make_unique<LineRecords>(std::move(window), row_bytes_max);
}

Result<std::unique_ptr<Records>> open_records(const SourceFile& file, const RecordLimits& limits) {
  YETO_ASSIGN(std::unique_ptr<ByteStream> stream, open_bytes(file, limits.expansion_allowance));
  ByteWindow window(std::move(stream));
  bool more = true;
  while (more && window.view().size() < 4) {
    YETO_ASSIGN(more, window.fill());
  }
  YETO_TRY(refuse_binary(window.view(), file.name));
  if (const std::string_view encoding = wide_encoding(window.view()); !encoding.empty()) {
    return fail(ErrorCode::kData, strf("{}: the file is {}, not UTF-8", file.name, encoding), "",
                strf("iconv -f {} -t UTF-8 OLD > NEW", encoding));
  }
  if (window.view().starts_with(kByteOrderMark)) {
    window.drop(kByteOrderMark.size());
  }
  const bool json = file.kind == FileKind::kJson;
  while (json && more && leading_blanks(window.view()) == window.view().size()) {
    window.drop(window.view().size());
    YETO_ASSIGN(more, window.fill());
  }
  const std::string_view head = window.view().substr(leading_blanks(window.view()));
  if (json ? head.starts_with('[') : is_list_of_objects(head)) {
    return std::make_unique<ListRecords>(std::move(window), file.name, limits.row_bytes_max);
  }
  if (is_spread_object(head)) {
    const std::string wrapped = wrapped_rows_hint(head);
    return fail(
        ErrorCode::kData,
        strf("{}:1: not one complete JSON object: it is spread over several lines", file.name), "",
        wrapped.empty()
            ? "write one object per line, or one list of objects: jq -c . OLD.json > NEW.jsonl"
            : wrapped);
  }
  const bool carriage_returns =
      head.find('\n') == std::string_view::npos && head.find("}\r{") != std::string_view::npos;
  return std::make_unique<LineRecords>(std::move(window), limits.row_bytes_max,
                                       carriage_returns ? '\r' : '\n');
}

}  // namespace yeto::data
