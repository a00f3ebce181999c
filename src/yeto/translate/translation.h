// SPDX-License-Identifier: Apache-2.0
// One config file on its way to flags. Each key is translated, has no effect on the result, is
// reported as a difference, or is refused. Not thread-safe.
#pragma once

#include <set>
#include <span>
#include <string>
#include <vector>

#include "yeto/config/config.h"
#include "yeto/translate/document.h"

namespace yeto::translate {

using config::FlagName;

// A key whose value is that of a flag. `preset` is the other trainer's default.
struct Rename {
  Names keys;
  FlagName flag;
  std::string_view preset = {};
};

// Keys of a feature that Yeto lacks. They have no effect if they are off, or, where `harmless`
// lists values, if they have one of those. `[]` stands for the empty list.
struct Gap {
  Names keys;
  std::string_view text;
  Names harmless = {};
};

// What becomes of the keys of a map that no code has read. Any other key is refused.
struct KeyTable {
  Names no_effect = {};
  std::span<const Gap> refused = {};
  std::span<const Gap> different = {};  // The run is started, with a warning.
};

class Translation {
 public:
  // `given` has the flags of the command line and of Yeto's own files.
  Translation(Node root, const config::FlagValues& given, config::ReadConfig read);

  const Node& root() const { return root_; }
  const Node& take(Names keys) const { return root_.take(keys); }
  const config::FlagValues& given() const { return given_; }
  // The words of --ignore-key that named a key of the config, or of a file that it names.
  const std::set<std::string>& skipped() const { return skipped_; }
  // The flag's value in the run: the given one, or else the translated one.
  std::string value(FlagName flag) const;
  // Where a file is: in the current folder, or else in one above the config. Empty if in none.
  std::string find_file(const std::string& path) const;
  // A file that the config names, from there.
  Result<Node> read_document(const std::string& path);
  Result<std::string> read_file(const std::string& path) const { return read_(path); }

  // These refuse a node of another type.
  std::string text(const Node& node, std::string_view preset = {});
  bool boolean(const Node& node, bool preset = false);
  double number(const Node& node, double preset);
  // The items of a list, or of a text with commas.
  std::vector<std::string> items(const Node& node);
  // `choices` has words of the form THEIRS=OURS, or one name for both. Empty after a refusal.
  std::string choose(const Node& node, Names choices, std::string_view preset);

  // An empty value sets nothing. A value of a flag that repeats is added.
  void set(FlagName flag, const std::string& text, const Node& from = {});
  // As `set` for each, but it also overrides a given flag, whose values the caller has worked in.
  void replace(FlagName flag, const std::vector<std::string>& texts);
  const config::FlagValues& replaced() const { return replaced_; }
  void rename(const Node& map, std::span<const Rename> table);
  void rename(std::initializer_list<Rename> table) { rename(root_, table); }
  void refuse(const Node& node, std::string_view why);
  void differ(const Node& node, std::string_view how);
  void note(std::string text) { out_.notes.push_back(std::move(text)); }
  void classify(const Node& map, const KeyTable& table);
  // Also refuses the keys that remain.
  void close(const Node& map, const KeyTable& table = {});
  config::Config finish(std::string_view trainer);

 private:
  void skip_ignored_keys(Node& document);
  void close_key(const Node& node);

  Node root_;
  const config::FlagValues& given_;
  config::ReadConfig read_;
  config::Config out_;
  std::vector<std::string> no_effect_;
  std::set<std::string> skipped_;
  std::size_t values_set_ = 0;
  config::FlagValues replaced_;
};

std::string joined_by(const std::vector<std::string>& items, std::string_view separator);

}  // namespace yeto::translate
