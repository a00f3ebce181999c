// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/yaml_syntax.h"

#include <yaml-cpp/eventhandler.h>
#include <yaml-cpp/yaml.h>

#include <algorithm>
#include <optional>
#include <sstream>
#include <string_view>
#include <utility>
#include <vector>

namespace yeto::config {
namespace {

// Compares the parser's events with the text that they come from.
class SyntaxCheck final : public YAML::EventHandler {
 public:
  explicit SyntaxCheck(std::string text) : text_(std::move(text)) {}

  void run() {
    for (std::size_t at = 0; at < text_.size(); ++at) {
      expect(static_cast<unsigned char>(text_[at]) >= ' ' || has_at(at, "\t\r\n"), at,
             "the file contains a control character");
    }
    std::istringstream in(text_);
    YAML::Parser parser(in);
    while (parser.HandleNextDocument(*this)) {
    }
    check_directives(text_.size());
  }

  void OnDocumentStart(const YAML::Mark& at) override {
    if (std::exchange(has_begun_, true)) {
      const bool has_marker = text_.compare(offset(at), 3, "---") == 0;
      expect(has_marker, offset(at), "this text is outside the document; check its indentation");
      expect(skip_blanks(offset(at) + 3) == text_.size(), offset(at),
             "the file contains a second document");
    }
  }
  void OnDocumentEnd() override {}
  void OnAlias(const YAML::Mark& at, YAML::anchor_t) override { add_node(at); }
  void OnNull(const YAML::Mark& at, YAML::anchor_t) override {
    const bool is_value = !open_.empty() && open_.back().key;
    expect(is_value || !has_at(offset(at), ":,"), offset(at), "a key or list item is empty");
    add_node(at);
  }
  void OnScalar(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                const std::string&) override {
    add_node(at);
    if (const std::size_t begin = skip_properties(offset(at)); has_at(begin, "\"'")) {
      check_quoted(begin);
    }
  }
  void OnSequenceStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                       YAML::EmitterStyle::value) override {
    expect(!is_at_key(), offset(at), "a list needs a key");
    add_node(at);
    open_.emplace_back();
  }
  void OnSequenceEnd() override { open_.pop_back(); }
  void OnMapStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                  YAML::EmitterStyle::value style) override {
    expect(!is_at_key(), offset(at), "a key cannot be a map");
    add_node(at);
    open_.push_back({.is_map = true, .is_block = style == YAML::EmitterStyle::Block});
  }
  void OnMapEnd() override { open_.pop_back(); }

 private:
  struct Collection {
    bool is_map = false;
    bool is_block = false;
    std::optional<std::size_t> key = {};  // The offset of a key whose value comes next.
  };

  std::size_t offset(const YAML::Mark& at) const {
    return std::min(static_cast<std::size_t>(at.pos), text_.size());
  }

  bool has_at(std::size_t at, std::string_view characters) const {
    return at < text_.size() && characters.find(text_[at]) != characters.npos;
  }

  std::size_t next_of(const char* characters, std::size_t from) const {
    return std::min(text_.find_first_of(characters, from), text_.size());
  }

  // Spaces, line ends and comments.
  std::size_t skip_blanks(std::size_t at) const {
    while (has_at(at, " \t\r\n#")) {
      at = text_[at] == '#' ? next_of("\n", at) : at + 1;
    }
    return at;
  }

  // The anchor and the tag of a node. A stray & or ! would turn a value into one of them.
  std::size_t skip_properties(std::size_t at) const {
    while (has_at(at, "&!")) {
      const std::string word = text_.substr(at, next_of(" \t\r\n", at) - at);
      if (word.front() == '!') {
        expect(word == "!" || word.starts_with("!!"), at, "a text that begins with ! needs quotes");
      } else {
        expect(word.find_first_of("\"':*&[{|>", 1) == word.npos, at,
               "a text that begins with & needs quotes");
      }
      at = skip_blanks(at + word.size());
    }
    return at;
  }

  bool is_at_key() const { return !open_.empty() && open_.back().is_map && !open_.back().key; }

  void add_node(const YAML::Mark& at) {
    skip_properties(offset(at));
    if (open_.empty() || !open_.back().is_map) {
      return;
    }
    std::optional<std::size_t>& key = open_.back().key;
    if (key) {  // The parser invents a missing value, and gives it the place of its key.
      expect(offset(at) != *key || !open_.back().is_block, *key,
             "a key, a colon and a space are expected");
      key.reset();
    } else {
      key = offset(at);
    }
  }

  void check_quoted(std::size_t begin) {
    check_directives(begin);
    const char quote = text_[begin];
    const std::string_view escape = quote == '"' ? "\\" : "''";
    std::size_t end = begin + 1;
    for (; end < text_.size(); ++end) {
      if (text_.compare(end, escape.size(), escape) == 0) {
        ++end;
      } else if (text_[end] == quote) {
        break;
      }
    }
    expect(end < text_.size(), begin, "this quote is not closed");
    unquoted_from_ = end;
    const std::size_t next = text_.find_first_not_of(" \t", end + 1);
    if (next != text_.npos && !has_at(next, "\r\n#:,]}")) {
      expect(end < next_of("\n", begin), begin, "this quote is not closed");
      expect(false, next, "there is text after the closing quote");
    }
  }

  // The parser skips every line that begins with a percent sign.
  void check_directives(std::size_t end) const {
    for (std::size_t at = unquoted_from_; at < end; ++at) {
      const std::string_view rest = std::string_view(text_).substr(at);
      if (rest.front() == '%' && (at == 0 || text_[at - 1] == '\n')) {
        expect(rest.starts_with("%YAML ") || rest.starts_with("%TAG "), at,
               "a line cannot begin with %; a comment begins with #");
      }
    }
  }

  void expect(bool good, std::size_t at, const char* otherwise) const {
    if (good) {
      return;
    }
    const std::string_view before = std::string_view(text_).substr(0, at);
    YAML::Mark mark;
    mark.line = static_cast<int>(std::ranges::count(before, '\n'));
    mark.column = static_cast<int>(at - (before.rfind('\n') + 1));
    throw YAML::ParserException(mark, otherwise);
  }

  const std::string text_;
  std::vector<Collection> open_;   // The parser limits the depth.
  std::size_t unquoted_from_ = 0;  // The end of the last quoted scalar.
  bool has_begun_ = false;
};

}  // namespace

std::string checked_yaml(std::string text) {
  if (text.find('\0') != text.npos) {
    throw YAML::ParserException({}, "the file is UTF-16 or not text; save it as UTF-8");
  }
  for (std::size_t at = 0; at < text.size(); ++at) {
    if (text[at] == '\r' && text[at + 1] != '\n') {
      text[at] = '\n';
    }
  }
  // Without the byte order mark, the parser's positions are offsets.
  SyntaxCheck(text.substr(text.starts_with("\xEF\xBB\xBF") ? 3 : 0) + "\n").run();
  return text;
}

}  // namespace yeto::config
