// SPDX-License-Identifier: Apache-2.0
// Help texts and shell completion, generated from the tables of commands and flags.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/commands.h"
#include "yeto/config/flags.h"

namespace yeto::config {
namespace {

constexpr std::size_t kColumn = 34;
constexpr std::size_t kWidth = 100;

// `head`, then `text` from `column` on, wrapped at spaces so that no line exceeds kWidth.
std::string two_columns(std::string head, std::string_view text, std::size_t column = kColumn) {
  std::string out;
  if (head.size() >= column) {
    out = head + "\n";
    head.clear();
  }
  std::string line = std::move(head);
  line.resize(column, ' ');
  for (const std::string& word : split(text, ' ')) {
    if (line.size() > column && line.size() + 1 + word.size() > kWidth) {
      out += line + "\n";
      line.assign(column, ' ');
    }
    line += (line.size() > column ? " " : "") + word;
  }
  return out + line + "\n";
}

std::string flag_word(const FlagSpec& spec, std::string_view name) {
  return dashed(strf("{}{}", spec.preset == "true" ? "no-" : "", name));
}

std::string value_word(const FlagSpec& spec) {
  if (spec.type == FlagType::kSeconds) {
    return strf(" [{}]", spec.value_name);
  }
  const bool both = !spec.choices.empty() && !spec.value_name.empty();
  return spec.type == FlagType::kBool
             ? ""
             : strf(" {}{}{}", spec.choices, both ? "|" : "", spec.value_name);
}

std::string default_note(const FlagSpec& spec) {
  if (spec.required) {
    return "required";
  }
  if (!spec.variable.empty()) {
    return strf("default ${}", spec.variable);
  }
  return spec.type == FlagType::kBool || spec.preset.empty() ? "" : strf("default {}", spec.preset);
}

// Help leads with these aliases. Records and JSON keys have the name of the row.
bool is_usual_name(std::string_view name) {
  return name == "name" || name == "lr" || name == "max-steps";
}

// The full entry of a flag, followed by those of its aliases whose values are written differently.
std::string flag_entry(const FlagSpec& spec) {
  std::string names;
  std::string alias_entries;
  for (const std::string& name : names_of(spec)) {
    if (is_usual_name(name) && !names.empty()) {
      names.insert(0, dashed(name) + ", ");
    } else if (const FlagSpec& syntax = syntax_of(spec, name); &syntax != &spec) {
      alias_entries += flag_entry(syntax);
    } else if (name.size() == 1 && !names.empty()) {
      names.insert(0, dashed(name) + ", ");
    } else {
      names += (names.empty() ? "" : ", ") + flag_word(spec, name);
    }
  }
  std::string notes = default_note(spec);
  for (const std::string_view note :
       {std::string_view(spec.repeats ? "repeatable" : ""), spec.range}) {
    notes += strf("{}{}", notes.empty() || note.empty() ? "" : ", ", note);
  }
  return two_columns("  " + names + value_word(spec),
                     notes.empty() ? std::string(spec.help) : strf("{} ({})", spec.help, notes)) +
         alias_entries;
}

// One line with the first clause of the help, and the first alias if there is room for it.
std::string brief_entry(Verb verb, const std::string& name) {
  const FlagSpec& spec = syntax_of(*find_flag(verb, name), name);
  const std::string value =
      spec.value_name.empty() ? value_word(spec) : strf(" {}", spec.value_name);
  const std::string both = strf("  --{}, --{}{}", name, split(spec.aliases, '|').front(), value);
  const std::string_view summary = spec.help.substr(0, spec.help.find("; "));
  const bool has_alias = !spec.aliases.empty() && name == spec.name;
  return two_columns(
      has_alias && both.size() < kColumn ? both : strf("  --{}{}", name, value),
      spec.preset.empty() ? std::string(summary) : strf("{} ({})", summary, default_note(spec)));
}

// The first two. Each begins with a comment.
std::string_view first_examples(std::string_view examples) {
  const std::size_t second = examples.find("\n  # ");
  const std::size_t third = second == examples.npos ? second : examples.find("\n  # ", second + 1);
  return third == examples.npos ? examples : examples.substr(0, third + 1);
}

std::string group_text(Verb verb, std::string_view group) {
  std::string out = strf("{}:\n", group);
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) != 0 && spec.section == group && !spec.is_hidden) {
      out += flag_entry(spec);
    }
  }
  return out;
}

// Commands that share their first word. `yeto --help` lists only that word.
struct CommandFamily {
  std::string_view name;
  std::string_view purpose;
  Verbs verbs;
};
constexpr CommandFamily kDataFamily{"data", "check, preview and tokenize datasets", kData};
constexpr CommandFamily kDashboardFamily{"dashboard", "show runs in a browser", kDashboard};
constexpr CommandFamily kRlFamily{"rl", "inspect and export runs of yeto launch --training-mode rl",
                                  kRlCommands};
constexpr CommandFamily kRlSshFamily{
    "rl-ssh", "run and test RL on SSH hosts; also installed as yeto-rl-ssh", kSshCommands};
constexpr CommandFamily kDiffusionFamily{"diffusion",
                                         "use adapters of yeto launch --model-kind diffusion",
                                         kDiffusionSample | kDiffusionExport};

std::string command_list(Verbs verbs, std::span<const CommandFamily> families = {}) {
  std::string out;
  for (const Command& command : commands()) {
    if ((command.verb & verbs) == 0 || command.purpose.empty()) {
      continue;
    }
    const auto family = std::ranges::find_if(
        families, [&](const CommandFamily& one) { return (one.verbs & command.verb) != 0; });
    const CommandFamily entry = family != families.end()
                                    ? *family
                                    : CommandFamily{command.name, command.purpose, command.verb};
    out += strf("  {:<16} {}\n", entry.name, entry.purpose);
    verbs &= ~entry.verbs;
  }
  return out;
}

std::string subcommands_text(const CommandFamily& family) {
  std::string examples;
  for (const Command& command : commands()) {
    examples += (command.verb & family.verbs) != 0 ? command.example : "";
  }
  return strf(
      "yeto {0}: {1}\n\nusage: yeto {0} COMMAND [flags]\n\ncommands:\n{2}\nexamples:\n{3}\n"
      "yeto {0} COMMAND --help describes a command and its flags.\n",
      family.name, family.purpose, command_list(family.verbs), examples);
}

// What may follow the word `before` on a command line.
std::vector<std::string> words_after(Verb verb, const std::string& before, bool wants_flag) {
  const std::size_t dashes = std::min(before.find_first_not_of('-'), before.size());
  const std::string name = plain_name(before.substr(dashes));
  if (const FlagSpec* const flag = dashes > 0 ? find_flag(verb, name) : nullptr) {
    if (flag->name == "help") {
      return help_topics(verb);
    }
    if (const std::string_view choices = syntax_of(*flag, name).choices; !choices.empty()) {
      return split(choices, '|');
    }
  }
  std::vector<std::string> out;
  for (const FlagSpec& spec : flag_table()) {
    for (const std::string& one : names_of(spec)) {
      if (wants_flag && (spec.verbs & verb) != 0 && !spec.is_hidden && one.size() > 1) {
        out.push_back(flag_word(spec, one));
      }
    }
  }
  return out;
}

}  // namespace

std::vector<std::string> completions(std::string_view line) {
  // A shell begins a new word after "=" too.
  const std::size_t cut = line.find_last_of(" =");
  if (cut == std::string_view::npos) {
    return {};
  }
  const std::string_view begun = line.substr(cut + 1);
  std::vector<std::string> words = split(line.substr(0, cut), ' ');
  std::erase(words, "");
  std::string said;  // but for the program
  for (std::size_t i = 1; i < words.size(); ++i) {
    said += words[i] + " ";
  }
  std::vector<std::string> out;
  for (const Command& command : commands()) {
    const std::string name = strf("{} ", command.name);
    if (said.starts_with(name)) {
      out = words_after(command.verb, words.back(), begun.starts_with('-'));
    } else if (name.starts_with(said) && !command.purpose.empty()) {
      out.push_back(split(name.substr(said.size()), ' ').front());
    }
  }
  std::erase_if(out, [&](const std::string& word) { return !word.starts_with(begun); });
  out.erase(std::unique(out.begin(), out.end()), out.end());
  return out;
}

std::vector<std::string> help_topics(Verb verb) {
  std::vector<std::string> out;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) != 0 && spec.section != "common" &&
        std::ranges::count(out, spec.section) == 0) {
      out.emplace_back(spec.section);
    }
  }
  out.insert(out.end(), {"common", "all"});
  return out;
}

std::string help_text(Verb verb, std::string_view topic) {
  if (!topic.empty() && topic != "all") {
    return group_text(verb, topic);
  }
  const Command& command = command_of(verb);
  const bool brief = topic.empty() && !command.main_flags.empty();
  std::string out =
      strf("yeto {}: {}\n\nusage: {}\n\n", command.name, command.purpose, command.usage);
  out += brief ? strf("example:\n{}", first_examples(command.example))
               : strf("{}\nexample:\n{}", command.notes, command.example);
  std::vector<std::string> groups = help_topics(verb);
  groups.pop_back();
  if (!brief) {
    for (const std::string& group : groups) {
      out += "\n" + group_text(verb, group);
    }
    return out;
  }
  out += "\nmain flags:\n";
  for (const std::string& name : split(command.main_flags, ' ')) {
    out += brief_entry(verb, name);
  }
  return out + "\n" + two_columns("  --help all", "show all flags") +
         two_columns("  --help GROUP", "show one group: " + joined(groups));
}

std::string data_overview_text() { return subcommands_text(kDataFamily); }

std::string rl_overview_text() {
  return subcommands_text(kRlFamily) + "\nWithout a subcommand:\n\n" + help_text(kRlPpo);
}

std::string rl_ssh_overview_text() { return subcommands_text(kRlSshFamily); }

std::string diffusion_overview_text() { return subcommands_text(kDiffusionFamily); }

std::string dashboard_overview_text() { return subcommands_text(kDashboardFamily); }

std::string overview_text() {
  static constexpr CommandFamily kFamilies[] = {kDataFamily, kDashboardFamily, kRlFamily,
                                                kRlSshFamily, kDiffusionFamily};
  // A command is listed in the first group that has it.
  static constexpr std::pair<std::string_view, Verbs> kGroups[] = {
      {"everyday", kLaunch | kStatus | kCompare | kLogs | kStopRun | kDown | kInference | kMerge},
      {"planning and machine", kShape | kDoctor | kShell | kJoin | kSweep},
      {"data", kData | kCodexTraces},
      {"monitoring", kDashboard | kPlot},
      {"result", kExport | kSign | kVerify},
      {"reinforcement learning", kRlCommands},
      {"diffusion", kDiffusionCommands},
      {"advanced", ~Verbs{0}}};
  std::string groups;
  Verbs listed = kRlPpo;  // It is `yeto rl` without a subcommand.
  for (const auto& [name, verbs] : kGroups) {
    groups += strf("{} commands:\n{}\n", name, command_list(verbs & ~listed, kFamilies));
    listed |= verbs;
  }
  return strf(
      "yeto: post-train language and diffusion models on islands that sync over ordinary "
      "networks\n\n"
      "usage: yeto COMMAND [flags]\n\n{}example:\n"
      "  yeto launch --gpu local:1xcpu,local:1xcpu --model ./model --data chat.jsonl --name demo\n"
      "  yeto status demo --watch\n"
      "  yeto chat demo\n\n"
      "yeto COMMAND --help describes a command and its flags; yeto --version prints the version.\n"
      "Runs are stored in $YETO_RUNS_DIR (default: $YETO_HOME/runs, or ~/.yeto/runs).\n",
      groups);
}

}  // namespace yeto::config
