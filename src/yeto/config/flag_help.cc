// SPDX-License-Identifier: Apache-2.0
// Help texts, made from the table. tests/golden/help_*.txt hold them.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/flags.h"

namespace yeto::config {
namespace {

struct VerbText {
  Verb verb;
  const char* purpose;
  const char* usage;
  const char* notes;
  const char* example;
};

constexpr VerbText kVerbs[] = {
    {kLaunch, "start a run: islands that train and a syncer that merges",
     "yeto launch --gpu FLEET --model MODEL --data SRC [flags] | yeto launch --resume-run NAME",
     "Everything is checked before anything is created: flags, model, data, output folder, name.\n"
     "The run goes on by itself when this command has returned. Without a limit (--total-steps,\n"
     "--epochs, --tokens, --local-steps) it makes one pass over the rows.\n",
     "  yeto launch --gpu local:1xcpu,local:1xcpu --model ./SmolLM2-135M-Instruct \\\n"
     "      --data rows.jsonl --val-data heldout.jsonl --output ./adapter --total-steps 32\n"
     "  yeto status yeto --watch\n"},
    {kStatus, "show one run, or all runs", "yeto status [NAME] [flags]",
     "NAME is the run's name, or its folder NAME.RUN6. What is not known is "
     "shown\n"
     "as \"-\" (null in JSON).\n",
     "  yeto status yeto\n"
     "  yeto status --watch -o jsonl\n"
     "  yeto status --tape ~/.yeto/runs/yeto/events/syncer.jsonl\n"},
    {kLogs, "show what the processes of a run printed", "yeto logs NAME [flags]",
     "Works during the run and after it. Each line says which process it is from. For --since,\n"
     "a line without a time goes with the line before it.\n",
     "  yeto logs yeto --island 0 --tail 20 -f\n"},
    {kStopRun, "end a run cleanly: last merge, adapter, delivery", "yeto stop-run NAME [flags]",
     "The request is stored in the run folder and the command waits for the controller's answer;\n"
     "exit 75 if there is none in time (the request stays stored).\n",
     "  yeto stop-run yeto\n"},
    {kDown, "end all processes and machines of a run, in any state", "yeto down NAME [flags]",
     "May be repeated. The run folder with logs, tape and checkpoint is kept. To keep the result "
     "of\n"
     "training, use stop-run instead. Exit 5 names what is not seen to be gone.\n",
     "  yeto down yeto\n"},
    {kJoin, "let this machine take part in a run, or make a ticket for one",
     "yeto join @FILE | - | TICKET [flags]\n       yeto join NAME --issue [flags]",
     "The run needs --external-learners. The machine gets flags, model and rows from it, needs no\n"
     "open port, and leaves with Ctrl-C. Join only runs whose owner you trust with your account.\n",
     "  yeto join yeto --issue > ticket\n"
     "  yeto join @ticket\n"},
    {kSweep, "find machines that no run needs any more", "yeto sweep [flags]",
     "Asks the clouds, and the hosts of hosts.yaml and of all runs. live: its run is not over;\n"
     "orphan: it is; unknown: the run is not in this machine's registry.\n",
     "  yeto sweep --clouds aws,ssh --terminate\n"},
    {kDoctor, "say what is missing for a launch, and what to type", "yeto doctor [flags]",
     "Exit 1 if training here, or something that a flag names, would fail.\n",
     "  yeto doctor --gpu ssh:box1+box2,aws:8xh100 --store s3://bucket/runs\n"},
    {kSyncer, "the process that merges what islands learn (started by yeto launch)",
     "yeto syncer --run-id ID --learners N --token-file FILE --checkpoint DIR [flags]",
     "On an address that others can reach, --tls-cert, --tls-key and --tls-ca take the place of\n"
     "--token-file. TERM or INT: last checkpoint, then out within 5 s; a second one: out at once.\n"
     "Exit codes: 0 ended, 4 a final acknowledgement or the quorum was lost, 64 flags, 65 inputs,\n"
     "66 missing, 82 damaged checkpoint.\n",
     "  yeto syncer --bind 127.0.0.1:0 --run-id demo --learners 2 --token-file run.token \\\n"
     "      --checkpoint ckpt --endpoint endpoint.json --status status.json --total-steps 32\n"},
    {kSim, "try a fleet, or search for broken rules, in virtual time",
     "yeto sim --seeds A..B [--trace ROOM] | yeto sim --params X [flags]",
     "The real syncer and clients run over simulated links, clocks, disks and failures. The same\n"
     "seed gives the same run. A search ends with 1 when a rule was broken.\n",
     "  yeto sim --seeds 1..1000\n"
     "  yeto sim --learners 1000 --params 9e9 --codec q4 --link 1Gbit,80ms --step 1.2s --mtbf 2h "
     "\\\n"
     "      --hours 24 --timeline plan.html\n"},
    {kDataCheck, "look for broken rows, by every rule there is",
     "yeto data check --model MODEL --data SRC [flags]",
     "Each rule tells how many rows it noted or dropped, and the first of them as FILE:ROW. Exit "
     "65\n"
     "if the data is refused. The token cache that this makes is the one a run uses.\n",
     "  yeto data check --model ./SmolLM2-135M-Instruct --data rows.jsonl --max-dropped 1%\n"},
    {kDataStats, "count rows, tokens and what of them is trained",
     "yeto data stats --model MODEL --data SRC [flags]",
     "The numbers are those of the token cache, which is made if there is none.\n",
     "  yeto data stats --model ./SmolLM2-135M-Instruct --data chat.jsonl --data "
     "'more/*.jsonl.zst'\n"},
    {kDataPreview, "show what is trained, row by row",
     "yeto data preview --model MODEL --data SRC [--rows N | --row N | --rule NAME] [flags]",
     "Targets are coloured, or stand between \xe2\x9f\xa6 and \xe2\x9f\xa7 where colours cannot "
     "be; all else is "
     "context. Needs only\n"
     "the tokenizer's files, no weights and no network.\n",
     "  yeto data preview --model ./SmolLM2-135M-Instruct --data rows.jsonl --rows 2\n"},
    {kDataBuild, "make the token cache of a run beforehand",
     "yeto data build --model MODEL --data SRC [flags]",
     "Prints where it is. A run with the same rows, model and flags finds it and starts at once.\n",
     "  yeto data build --model ./SmolLM2-135M-Instruct --data rows.jsonl --val-rows 200\n"},
    {kDataLs, "list the token caches", "yeto data ls [flags]",
     "The most recently used stands first.\n", "  yeto data ls\n"},
    {kDataGc, "remove token caches that were not used for longest", "yeto data gc [flags]",
     "Goes on until --cache-max is kept. Files that a run has open stay.\n",
     "  yeto data gc --cache-max 20GB\n"},
    {kExport, "make an adapter or a model of a run's values, during the run or after it",
     "yeto export NAME --out DIR [flags] | yeto export --checkpoint DIR|URL --out DIR [flags]",
     "The checkpoint says itself what was trained: neither the run's flags nor its base are "
     "needed,\n"
     "but for --merge. The folder is there whole or not at all, with a manifest for yeto verify.\n",
     "  yeto export yeto --out ./adapter\n"
     "  yeto export yeto --merge --out ./merged --dtype bf16\n"
     "  yeto export --checkpoint s3://bucket/run --to hf://org/name\n"},
    {kPlot, "draw the loss curves of a run", "yeto plot NAME [--out DIR]",
     "Works during the run and after it, from its metrics and tape.\n",
     "  yeto plot yeto --out plots\n"},
    {kShape, "say what a fleet could train, how fast and at what price, or find the best one",
     "yeto shape --model MODEL --gpu FLEET [flags]\n"
     "       yeto shape --model MODEL --budget USD | --flops N | --tokens N [flags]",
     "Takes every flag of yeto launch, and only looks: --data is required with --apply alone.\n"
     "Clouds that have credentials are asked for prices and free machines; else the prices are\n"
     "this version's. MODEL needs no weights. --grad-accum counts for each card of an island.\n"
     "Exit 1 if an island does not fit, or if no fleet does what was asked.\n",
     "  yeto shape --model llama31-8b --gpu 'aws:8xh100,2*modal:8xh200'\n"
     "  yeto shape --model llama31-8b --tokens 1B --max-hours 12\n"
     "  yeto shape --model ./SmolLM2-135M-Instruct --gpu local:1xcpu,local:1xcpu\n"},
    {kSign, "sign an artifact, so that others can tell whose it is",
     "yeto sign DIR --signing-key FILE [flags]",
     "Compares every byte with the manifest first, and prints the public key. A signature that "
     "was\n"
     "there is replaced.\n",
     "  openssl genpkey -algorithm ed25519 -out release.key\n"
     "  yeto sign ./adapter --signing-key release.key\n"},
    {kVerify, "compare an artifact with all that it came from", "yeto verify DIR [flags]",
     "One line for each link of the chain, from the artifact's files to parents, run, base, data\n"
     "and code: ok, unknown (not recorded, or not at hand) or MISMATCH. Exit 82 on a mismatch.\n",
     "  yeto verify ./adapter --base ./SmolLM2-135M-Instruct --data rows.jsonl --deep\n"},
    {kMerge, "merge an adapter into the model that it was trained on",
     "yeto merge --adapter DIR --out DIR [--base MODEL] [flags]",
     "The result is an ordinary model folder. It is there whole or not at all, and needs memory "
     "for\n"
     "the adapter only, whatever the size of the model. Adapters of PEFT are taken too.\n",
     "  yeto merge --adapter ./adapter --out ./merged\n"
     "  yeto merge --adapter ./adapter --base ./SmolLM2-135M-Instruct --out ./merged \\\n"
     "      --dtype bf16 --check 8\n"},
    {kCodexTraces, "make training rows from logs of agents, without their secrets",
     "yeto codex-traces LOG... --out ROWS.jsonl [flags]",
     "LOG is a file or a folder: session logs of Codex, lists of events, ATIF trajectories. The "
     "rows\n"
     "have the format openai; look at them with yeto data preview. The same program is also "
     "installed\n"
     "as yeto-codex-traces.\n",
     "  yeto codex-traces ~/.codex/sessions --out rows.jsonl --report report.json\n"},
};

std::string left_column(const FlagSpec& spec) {
  const bool single = spec.name.size() == 1;
  std::string out = single ? "-" : "--";
  if (spec.type == FlagType::kBool && spec.preset == "true") {
    out += "no-";
  }
  out += spec.name;
  if (spec.aliases.size() == 1) {
    out = strf("-{}, {}", spec.aliases, out);
  } else if (!spec.aliases.empty()) {
    out += strf(", --{}", spec.aliases);
  }
  if (spec.type == FlagType::kSeconds) {
    return out + strf(" [{}]", spec.value_name);
  }
  if (spec.type == FlagType::kChoice || spec.type == FlagType::kChoices) {
    return out + " " + std::string(spec.choices);
  }
  if (!spec.choices.empty()) {
    return out + strf(" {}|{}", spec.choices, spec.value_name);
  }
  return spec.value_name.empty() ? out : out + " " + std::string(spec.value_name);
}

std::string right_column(const FlagSpec& spec) {
  std::string out(spec.help);
  std::string extra;
  if (spec.required) {
    extra = "required";
  } else if (spec.type != FlagType::kBool && !spec.preset.empty()) {
    extra = strf("default {}", spec.preset);
  } else if (!spec.variable.empty()) {
    extra = strf("else ${}", spec.variable);
  }
  if (spec.repeats) {
    extra += extra.empty() ? "may repeat" : ", may repeat";
  }
  if (!spec.range.empty()) {
    extra += (extra.empty() ? "" : ", ") + std::string(spec.range);
  }
  return extra.empty() ? out : out + " (" + extra + ")";
}

constexpr std::size_t kColumn = 34;
constexpr std::size_t kWidth = 100;

// The right column, broken at blanks so that no line is longer than kWidth.
std::string flag_lines(const FlagSpec& spec) {
  std::string line = "  " + left_column(spec);
  std::string out;
  if (line.size() + 2 > kColumn) {
    out = line + "\n";
    line.clear();
  }
  line.resize(kColumn, ' ');
  const std::string text = right_column(spec);
  for (std::size_t from = 0; from < text.size();) {
    const std::size_t to = std::min(text.find(' ', from), text.size());
    const std::string word = text.substr(from, to - from);
    const bool first = line.size() == kColumn;
    if (!first && line.size() + 1 + word.size() > kWidth) {
      out += line + "\n";
      line = std::string(kColumn, ' ') + word;
    } else {
      line += (first ? "" : " ") + word;
    }
    from = to + 1;
  }
  return out + line + "\n";
}

std::string verb_line(const VerbText& text) {
  return strf("  {:<13} {}\n", verb_name(text.verb), text.purpose);
}

// What may follow the word `before` in a line of the verb.
std::vector<std::string> words_after(Verb verb, const std::string& before, bool wants_flag) {
  const std::size_t dashes = std::min(before.find_first_not_of('-'), before.size());
  const FlagSpec* flag = dashes > 0 ? find_flag(verb, before.substr(dashes)) : nullptr;
  if (flag != nullptr && !flag->choices.empty()) {
    return split(flag->choices, '|');
  }
  std::vector<std::string> out;
  for (const FlagSpec& spec : flag_table()) {
    if (wants_flag && (spec.verbs & verb) != 0 && spec.name.size() > 1) {
      out.push_back(strf("--{}{}", spec.preset == "true" ? "no-" : "", spec.name));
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
  for (const VerbText& text : kVerbs) {
    const std::string name = strf("{} ", verb_name(text.verb));
    if (said.starts_with(name)) {
      out = words_after(text.verb, words.back(), begun.starts_with('-'));
    } else if (name.starts_with(said)) {
      out.push_back(split(name.substr(said.size()), ' ').front());
    }
  }
  std::erase_if(out, [&](const std::string& word) { return !word.starts_with(begun); });
  out.erase(std::unique(out.begin(), out.end()), out.end());
  return out;
}

std::string help_text(Verb verb) {
  std::string out;
  for (const VerbText& text : kVerbs) {
    if (text.verb == verb) {
      out = strf("yeto {}: {}\n\nusage: {}\n\n{}\nexample:\n{}", verb_name(verb), text.purpose,
                 text.usage, text.notes, text.example);
    }
  }
  std::vector<std::string_view> sections;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) != 0 &&
        std::find(sections.begin(), sections.end(), spec.section) == sections.end()) {
      sections.push_back(spec.section);
    }
  }
  for (const std::string_view section : sections) {
    out += strf("\n{}:\n", section);
    for (const FlagSpec& spec : flag_table()) {
      if ((spec.verbs & verb) != 0 && spec.section == section) {
        out += flag_lines(spec);
      }
    }
  }
  return out;
}

std::string data_overview_text() {
  std::string out =
      "yeto data: look at training rows, count them, and keep their tokens\n\n"
      "usage: yeto data VERB [flags]\n\nverbs:\n";
  std::string examples;
  for (const VerbText& text : kVerbs) {
    if ((text.verb & kData) != 0) {
      out += verb_line(text);
      examples += text.example;
    }
  }
  return out + "\nexamples:\n" + examples +
         "\nyeto data VERB --help explains a verb and its flags.\n";
}

std::string overview_text() {
  std::string out =
      "yeto: post-training of language models on islands that exchange weights through a syncer\n\n"
      "usage: yeto VERB [flags]\n\nverbs:\n";
  for (const VerbText& text : kVerbs) {
    out += verb_line(text);
  }
  out += strf("  {:<13} {}\n", "learner", "one island's training process (started by yeto launch)");
  out += strf("\nexample:\n{}", kVerbs[0].example);
  out +=
      "\nyeto VERB --help explains a verb and its flags; yeto --version prints the version.\n"
      "Runs live in $YETO_RUNS_DIR, else $YETO_HOME/runs, else ~/.yeto/runs.\n";
  return out;
}

}  // namespace yeto::config
