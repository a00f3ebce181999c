// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/json_tree.h"

#include <algorithm>
#include <bit>
#include <charconv>
#include <cstring>

#include "yeto/base/utf8.h"

namespace yeto::data {
namespace {

constexpr std::size_t kNodesKept = std::size_t{1} << 20;  // a huge row's memory is given back

constexpr std::uint64_t repeat(std::uint8_t byte) { return 0x0101010101010101ULL * byte; }

// A bit in the highest place of each byte that ends a run of plain characters: a quote, a
// backslash, a control character, or one above ASCII. Bits above the lowest one may be wrong.
std::uint64_t special_bytes(const char* at) {
  std::uint64_t word = 0;
  std::memcpy(&word, at, sizeof word);
  const auto equal = [&](std::uint8_t byte) {
    const std::uint64_t difference = word ^ repeat(byte);
    return (difference - repeat(1)) & ~difference;
  };
  return (equal('"') | equal('\\') | ((word - repeat(0x20)) & ~word) | word) & repeat(0x80);
}

// The four digits after \u at `at`, or nothing.
std::optional<std::uint32_t> hex4(std::string_view text, std::size_t at) {
  if (text.size() < at + 4) {
    return std::nullopt;
  }
  std::uint32_t value = 0;
  const char* const end = text.data() + at + 4;
  return std::from_chars(end - 4, end, value, 16).ptr == end ? std::optional(value) : std::nullopt;
}

bool is_high(std::uint32_t unit) { return unit >= 0xD800 && unit < 0xDC00; }
bool is_low(std::uint32_t unit) { return unit >= 0xDC00 && unit < 0xE000; }

struct Escape {
  std::uint32_t point = 0;
  std::size_t size = 0;  // bytes of the escape; 0: it is none
  bool half_a_pair = false;
};

// The escape that `text` begins with; its first character is a backslash.
Escape read_escape(std::string_view text) {
  if (text.size() < 2) {
    return {};
  }
  constexpr std::string_view kNames = "\"\\/bfnrt";
  constexpr std::string_view kMeant = "\"\\/\b\f\n\r\t";
  const std::size_t simple = kNames.find(text[1]);
  if (simple != std::string_view::npos) {
    return {static_cast<std::uint8_t>(kMeant[simple]), 2};
  }
  const std::optional<std::uint32_t> unit = text[1] == 'u' ? hex4(text, 2) : std::nullopt;
  if (!unit) {
    return {};
  }
  if (is_high(*unit) && text.substr(6, 2) == "\\u") {
    const std::optional<std::uint32_t> low = hex4(text, 8);
    if (low && is_low(*low)) {
      return {0x10000 + ((*unit - 0xD800) << 10) + (*low - 0xDC00), 12};
    }
  }
  return {*unit, 6, is_high(*unit) || is_low(*unit)};
}

void append_canonical(std::uint32_t point, std::string& out) {
  constexpr std::string_view kMeant = "\"\\\b\f\n\r\t";
  constexpr std::string_view kNames = "\"\\bfnrt";
  const std::size_t simple =
      point < 0x80 ? kMeant.find(static_cast<char>(point)) : std::string_view::npos;
  if (simple != std::string_view::npos) {
    out += '\\';
    out += kNames[simple];
  } else if (point < 0x20) {
    constexpr std::string_view kDigits = "0123456789abcdef";
    out += "\\u00";
    out += kDigits[point >> 4];
    out += kDigits[point & 15];
  } else {
    append_utf8(point, out);
  }
}

// Calls f(run) for text without escapes and f(escape) for each escape.
template <class Run, class Each>
void split_escapes(std::string_view text, Run run, Each each) {
  while (!text.empty()) {
    const std::size_t at = std::min(text.find('\\'), text.size());
    run(text.substr(0, at));
    text.remove_prefix(at);
    if (!text.empty()) {
      const Escape escape = read_escape(text);
      each(escape);
      text.remove_prefix(std::max<std::size_t>(escape.size, 1));
    }
  }
}

}  // namespace

std::string_view json_kind_name(JsonKind kind) {
  switch (kind) {
    case JsonKind::kMissing:
      return "missing";
    case JsonKind::kNull:
      return "null";
    case JsonKind::kFalse:
    case JsonKind::kTrue:
      return "a boolean";
    case JsonKind::kNumber:
      return "a number";
    case JsonKind::kString:
      return "a string";
    case JsonKind::kArray:
      return "a list";
    case JsonKind::kObject:
      return "an object";
  }
  return "?";
}

// ---- parser
// --------------------------------------------------------------------------------------

class JsonParser {
 public:
  JsonParser(JsonTree& tree, std::string_view text) : tree_(tree), text_(text) {}

  std::optional<JsonFault> run() {
    skip_blanks();
    if (value(0)) {
      skip_blanks();
      if (at_ != text_.size()) {
        stop("unexpected text after the value");
      }
    }
    return fault_;
  }

 private:
  bool stop(std::string_view what, bool encoding = false) {
    fault_ = JsonFault{encoding, at_, what};
    return false;
  }
  char here() const { return at_ < text_.size() ? text_[at_] : '\0'; }
  bool take(char c) {
    if (here() != c || at_ == text_.size()) {
      return false;
    }
    ++at_;
    return true;
  }
  void skip_blanks() {
    while (at_ < text_.size() &&
           (text_[at_] == ' ' || text_[at_] == '\n' || text_[at_] == '\r' || text_[at_] == '\t')) {
      ++at_;
    }
  }
  std::size_t add(JsonKind kind, std::size_t begin = 0, std::size_t size = 0) {
    const std::size_t index = tree_.nodes_.size();
    tree_.nodes_.push_back({static_cast<std::uint32_t>(begin), static_cast<std::uint32_t>(size),
                            static_cast<std::uint32_t>(index + 1), kind, false});
    return index;
  }

  bool value(std::size_t depth) {
    switch (here()) {
      case '{':
        return members(JsonKind::kObject, '}', depth);
      case '[':
        return members(JsonKind::kArray, ']', depth);
      case '"':
        return string();
      case 't':
        return word("true", JsonKind::kTrue);
      case 'f':
        return word("false", JsonKind::kFalse);
      case 'n':
        return word("null", JsonKind::kNull);
      default:
        return number();
    }
  }

  bool word(std::string_view letters, JsonKind kind) {
    if (text_.substr(at_, letters.size()) != letters) {
      return stop("a value is expected");
    }
    at_ += letters.size();
    add(kind);
    return true;
  }

  bool digits() {
    const std::size_t begin = at_;
    while (here() >= '0' && here() <= '9') {
      ++at_;
    }
    return at_ > begin;
  }

  bool number() {
    const std::size_t begin = at_;
    take('-');
    if (!take('0') && !digits()) {
      return at_ == text_.size() ? stop("it ends too early") : odd_value();
    }
    if (take('.') && !digits()) {
      return stop("a digit must follow the decimal point");
    }
    if (take('e') || take('E')) {
      take('+') || take('-');
      if (!digits()) {
        return stop("the exponent has no digits");
      }
    }
    add(JsonKind::kNumber, begin, at_ - begin);
    return true;
  }

  bool odd_value() {
    if (here() == '\0') {
      return stop("a NUL byte", true);
    }
    return utf8_length(text_.substr(at_)) == 0 ? stop("a byte that is not UTF-8", true)
                                               : stop("a value is expected");
  }

  bool members(JsonKind kind, char close, std::size_t depth) {
    static_assert(kJsonDepthMax == 200, "the message states the limit");
    if (depth >= kJsonDepthMax) {
      return stop("it is nested too deeply (more than 200 levels)");
    }
    ++at_;
    const std::size_t index = add(kind);
    std::uint32_t count = 0;
    skip_blanks();
    if (!take(close)) {
      do {
        skip_blanks();
        if (kind == JsonKind::kObject && !name()) {
          return false;
        }
        if (!value(depth + 1)) {
          return false;
        }
        ++count;
        skip_blanks();
      } while (take(','));
      if (!take(close)) {
        return at_ == text_.size()         ? stop("it ends too early")
               : kind == JsonKind::kObject ? stop("a comma or } is expected")
                                           : stop("a comma or ] is expected");
      }
    }
    tree_.nodes_[index].size = count;
    tree_.nodes_[index].end = static_cast<std::uint32_t>(tree_.nodes_.size());
    return true;
  }

  bool name() {
    if (here() != '"') {
      return at_ == text_.size() ? stop("it ends too early")
                                 : stop("a key in double quotes is expected");
    }
    if (!string()) {
      return false;
    }
    skip_blanks();
    if (!take(':')) {
      return at_ == text_.size() ? stop("it ends too early") : stop("a colon is expected");
    }
    skip_blanks();
    return true;
  }

  bool string() {
    const std::size_t begin = ++at_;
    bool canonical = true;
    for (;;) {
      skip_plain();
      if (at_ == text_.size()) {
        return stop("unterminated string");
      }
      const char c = text_[at_];
      if (c == '"') {
        break;
      }
      if (c == '\\' ? !escape(canonical) : !above_ascii()) {
        return false;
      }
    }
    const std::string_view raw = text_.substr(begin, at_ - begin);
    ++at_;
    const std::size_t index = add(JsonKind::kString, begin, raw.size());
    if (!canonical) {
      make_canonical(tree_.nodes_[index], raw);
    }
    return true;
  }

  void skip_plain() {
    while (text_.size() - at_ >= 8) {
      const std::uint64_t special = special_bytes(text_.data() + at_);
      if (special != 0) {
        at_ += static_cast<std::size_t>(std::countr_zero(special)) / 8;
        return;
      }
      at_ += 8;
    }
    while (at_ < text_.size() && text_[at_] != '"' && text_[at_] != '\\' &&
           static_cast<std::uint8_t>(text_[at_]) >= 0x20 &&
           static_cast<std::uint8_t>(text_[at_]) < 0x80) {
      ++at_;
    }
  }

  bool escape(bool& canonical) {
    const Escape found = read_escape(text_.substr(at_));
    if (found.size == 0) {
      return stop("invalid escape sequence");
    }
    if (found.half_a_pair) {
      return stop("a \\u escape is half of a surrogate pair", true);
    }
    if (found.point == 0) {
      return stop("a \\u0000 escape (NUL)", true);
    }
    canonical = canonical && found.size == 2 && text_[at_ + 1] != '/';
    at_ += found.size;
    return true;
  }

  // Also finds control characters, which no string may hold.
  bool above_ascii() {
    if (text_[at_] == '\0') {
      return stop("a NUL byte", true);
    }
    if (static_cast<std::uint8_t>(text_[at_]) < 0x20) {
      return stop("a control character in a string must be escaped");
    }
    while (at_ < text_.size() && static_cast<std::uint8_t>(text_[at_]) >= 0x80) {
      const std::size_t size = utf8_length(text_.substr(at_));
      if (size == 0) {
        return stop("a byte that is not UTF-8", true);
      }
      at_ += size;
    }
    return true;
  }

  void make_canonical(JsonTree::Node& node, std::string_view raw) {
    std::string& made = tree_.made_;
    node.begin = static_cast<std::uint32_t>(made.size());
    split_escapes(
        raw, [&](std::string_view run) { made += run; },
        [&](const Escape& found) { append_canonical(found.point, made); });
    node.size = static_cast<std::uint32_t>(made.size() - node.begin);
    node.made = true;
  }

  JsonTree& tree_;
  const std::string_view text_;
  std::size_t at_ = 0;
  std::optional<JsonFault> fault_;
};

std::optional<JsonFault> JsonTree::parse(std::string_view text) {
  if (nodes_.capacity() > kNodesKept) {
    nodes_ = std::vector<Node>();
    std::string().swap(made_);
  }
  text_ = text;
  made_.clear();
  nodes_.clear();
  std::optional<JsonFault> fault = JsonParser(*this, text).run();
  if (fault) {
    nodes_.clear();
  }
  return fault;
}

JsonValue JsonTree::root() const {
  return nodes_.empty() ? JsonValue() : JsonValue(this, 0, nodes_.front().end);
}

// ---- values
// --------------------------------------------------------------------------------------

JsonKind JsonValue::kind() const {
  return tree_ == nullptr ? JsonKind::kMissing : tree_->nodes_[index_].kind;
}

std::string_view JsonValue::text() const {
  if (!is(JsonKind::kString) && !is(JsonKind::kNumber)) {
    return {};
  }
  const JsonTree::Node& node = tree_->nodes_[index_];
  return (node.made ? std::string_view(tree_->made_) : tree_->text_).substr(node.begin, node.size);
}

std::uint32_t JsonValue::size() const {
  return is(JsonKind::kArray) || is(JsonKind::kObject) ? tree_->nodes_[index_].size : 0;
}

JsonValue JsonValue::first() const {
  return size() == 0 ? JsonValue() : JsonValue(tree_, index_ + 1, tree_->nodes_[index_].end);
}

JsonValue JsonValue::next() const {
  if (tree_ == nullptr) {
    return {};
  }
  const std::uint32_t after = tree_->nodes_[index_].end;
  return after >= end_ ? JsonValue() : JsonValue(tree_, after, end_);
}

JsonValue JsonValue::find(std::string_view name) const {
  JsonValue found;
  if (is(JsonKind::kObject)) {
    for (JsonValue key = first(); key; key = key.next().next()) {
      if (key.text() == name) {
        found = key.next();
      }
    }
  }
  return found;
}

// ---- texts
// ---------------------------------------------------------------------------------------

namespace {

void append_string(std::string_view canonical, std::string& out) {
  out += '"';
  out += canonical;
  out += '"';
}

// An escape stands for a smaller byte than the backslash it begins with.
bool comes_before(std::string_view a, std::string_view b) {
  if (a.find('\\') == std::string_view::npos && b.find('\\') == std::string_view::npos) {
    return a < b;
  }
  return plain_text(a) < plain_text(b);
}

void append_value(JsonValue value, bool sorted, std::string& out);

struct Member {
  std::string_view name;
  JsonValue value;
  std::size_t order = 0;  // of equal names the last one counts
};

void append_object(JsonValue object, bool sorted, std::string& out) {
  std::vector<Member> members;
  members.reserve(object.size());
  for (JsonValue key = object.first(); key; key = key.next().next()) {
    members.push_back({key.text(), key.next(), members.size()});
  }
  if (sorted) {
    std::sort(members.begin(), members.end(), [](const Member& a, const Member& b) {
      return a.name == b.name ? a.order < b.order : comes_before(a.name, b.name);
    });
  }
  out += '{';
  bool any = false;
  for (std::size_t i = 0; i < members.size(); ++i) {
    if (sorted && i + 1 < members.size() && members[i].name == members[i + 1].name) {
      continue;
    }
    out += any ? "," : "";
    any = true;
    append_string(members[i].name, out);
    out += ':';
    append_value(members[i].value, sorted, out);
  }
  out += '}';
}

void append_value(JsonValue value, bool sorted, std::string& out) {
  switch (value.kind()) {
    case JsonKind::kMissing:
    case JsonKind::kNull:
      out += "null";
      break;
    case JsonKind::kFalse:
      out += "false";
      break;
    case JsonKind::kTrue:
      out += "true";
      break;
    case JsonKind::kNumber:
      out += value.text();
      break;
    case JsonKind::kString:
      append_string(value.text(), out);
      break;
    case JsonKind::kObject:
      append_object(value, sorted, out);
      break;
    case JsonKind::kArray: {
      out += '[';
      bool any = false;
      for (JsonValue item = value.first(); item; item = item.next()) {
        out += any ? "," : "";
        any = true;
        append_value(item, sorted, out);
      }
      out += ']';
      break;
    }
  }
}

}  // namespace

void append_sorted(JsonValue value, std::string& out) { append_value(value, true, out); }
void append_as_written(JsonValue value, std::string& out) { append_value(value, false, out); }

std::string plain_text(std::string_view canonical) {
  std::string out;
  out.reserve(canonical.size());
  split_escapes(
      canonical, [&](std::string_view run) { out += run; },
      [&](const Escape& found) { append_utf8(found.point, out); });
  return out;
}

std::string canonical_text(std::string_view plain) {
  std::string out;
  out.reserve(plain.size());
  const auto escaped = [](char c) {
    return static_cast<std::uint8_t>(c) < 0x20 || c == '"' || c == '\\';
  };
  for (auto at = plain.begin(); at != plain.end();) {
    const auto end = std::find_if(at, plain.end(), escaped);
    out.append(at, end);
    at = end;
    if (at != plain.end()) {
      append_canonical(static_cast<std::uint8_t>(*at++), out);
    }
  }
  return out;
}

bool is_blank(std::string_view canonical) {
  for (std::size_t i = 0; i < canonical.size(); ++i) {
    const char c = canonical[i];
    const bool escaped = c == '\\' && i + 1 < canonical.size() &&
                         std::string_view("nrtf").find(canonical[i + 1]) != std::string_view::npos;
    if (c != ' ' && !escaped) {
      return false;
    }
    i += escaped ? 1 : 0;
  }
  return true;
}

std::string repaired(std::string_view text) {
  std::string out;
  out.reserve(text.size());
  while (!text.empty()) {
    std::size_t size = utf8_length(text);
    const Escape escape = text.front() == '\\' ? read_escape(text) : Escape{};
    if (escape.size > 0) {
      size = escape.size;
      const bool bad = escape.half_a_pair || escape.point == 0;
      out += bad ? kReplacement : text.substr(0, size);
    } else if (size == 0 || text.front() == '\0') {
      size = 1;
      out += kReplacement;
    } else {
      out += text.substr(0, size);
    }
    text.remove_prefix(size);
  }
  return out;
}

}  // namespace yeto::data
