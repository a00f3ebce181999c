// SPDX-License-Identifier: Apache-2.0
// The model, data and code of a resumed run. They may be at other places than before, and are
// recognised by their digests.
#include <algorithm>
#include <set>

#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/fleet/ops/checks/input_checks.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/checks/sandbox_check.h"
#include "yeto/fleet/ops/resume/parent.h"
#include "yeto/fleet/ops/resume/resume.h"
#include "yeto/fleet/providers/hosts.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/saved_folder.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/store/snapshots.h"

namespace yeto::fleet::ops {
namespace {

FlagError input_differs(FlagName flag, const std::string& what, std::string why) {
  return flag_error(ErrorCode::kConflict, config::dashed(flag),
                    strf("--{}: {} has changed since the run started", flag, what), std::move(why),
                    {strf("pass the original with --{}, or start a new run; --branch-from starts "
                          "one from this run's adapter",
                          flag)});
}

std::string digest_change(const std::string& before, const std::string& now) {
  return strf("digest {:.16} -> {:.16}", before, now);
}

// The command that resumes the run, with PATH for each input that is not at its recorded place.
std::string command_with_inputs(const FlagValues& given, const FlagValues& flags,
                                const std::vector<FlagError>& errors) {
  std::string out = "yeto launch --resume-run " + given.text("resume-run");
  for (const FlagName flag : kInputFlags) {
    const bool missing = std::ranges::count(errors, strf("--{}", flag), &FlagError::flag) > 0;
    for (const std::string& value : missing || is_typed(given, flag) ? flags.list(flag) : Notes()) {
      const std::size_t options = std::min(value.find('#'), value.size());
      const std::string word = missing ? "PATH" + value.substr(options) : value;
      out += strf(" --{} {}", flag, word == "PATH" ? word : shell_word(word));
    }
  }
  return out;
}

// How often the rows of each source are trained. The token cache does not depend on it.
std::string mixture_of(const FlagValues& flags) {
  Notes out;
  for (const std::string& text : flags.list("data")) {
    const data::SourceWord word = data::parse_source(text).value_or(data::SourceWord{});
    out.push_back(word.weight ? strf("weight={:g}", *word.weight) : strf("repeat={}", word.repeat));
  }
  return joined(out);
}

// The digests of the rows of each source: those of --data, then those of --val-data.
Notes source_digests(const std::string& check_json) {
  const auto check = try_parse_json(check_json);
  Notes out;
  for (const auto& source : member(check, "sources")) {
    out.push_back(text_in(source, "content_sha256"));
  }
  return out;
}

std::vector<FlagError> compare_sources(const RunRecord& before, const Launch& now) {
  const Notes then = source_digests(before.check_json);
  const Notes found = source_digests(now.check.json);
  std::vector<FlagError> out;
  std::size_t index = 0;
  for (const FlagName flag : FlagNames{"data", "val-data"}) {
    for (const std::string& source : now.record.flags.list(flag)) {
      if (index < std::min(then.size(), found.size()) && then[index] != found[index]) {
        out.push_back(input_differs(flag, source, digest_change(then[index], found[index])));
      }
      ++index;
    }
  }
  return out;
}

// The weights of a diffusion run that the digest of its base model does not cover.
std::vector<FlagError> compare_other_weights(const RunRecord& before, const LearnerCheck& now) {
  const auto then = try_parse_json(before.check_json);
  const auto found = try_parse_json(now.json);
  std::vector<FlagError> out;
  for (const FlagName flag : FlagNames{"model", "training-adapter"}) {
    const std::string old = text_in(member(then, "other_weights"), flag.data());
    if (const std::string fresh = text_in(member(found, "other_weights"), flag.data());
        old != fresh) {
      out.push_back(input_differs(flag, "the content", digest_change(old, fresh)));
    }
  }
  return out;
}

// The digest of the record's tokenizer before any repair of the model.
std::string first_tokenizer_digest(const RunRecord& record) {
  std::string digest = parse_learner_check(record.check_json).tokenizer_digest;
  for (const std::string& pair : record.flags.list("repaired-digest")) {
    if (pair.starts_with(digest + "=")) {
      return pair.substr(digest.size() + 1);
    }
  }
  return digest;
}

std::vector<FlagError> compare_data(const RunRecord& recorded, const Launch& launch,
                                    const Facts& facts) {
  const LearnerCheck before = parse_learner_check(recorded.check_json);
  const LearnerCheck& now = launch.check;
  const FlagValues& flags = launch.record.flags;
  const auto differs = [&](std::string LearnerCheck::* digest) {
    return !(before.*digest).empty() && before.*digest != now.*digest;
  };
  std::vector<FlagError> out;
  // Rows that give the same tokens are the same. The digest of an RL run omits held-out prompts.
  if (before.cache_digest != now.cache_digest || config::is_rl(flags)) {
    out = compare_sources(recorded, launch);
  }
  const std::string first = first_tokenizer_digest(recorded);
  const bool is_repaired = first == now.tokenizer_digest || !facts.repaired_digests.empty() ||
                           std::ranges::count(flags.list("repaired-digest"),
                                              strf("{}={}", now.tokenizer_digest, first)) > 0;
  if (differs(&LearnerCheck::tokenizer_digest) && !is_repaired) {
    out.push_back(input_differs("model", "the tokenizer",
                                digest_change(before.tokenizer_digest, now.tokenizer_digest)));
  }
  if (before.teacher_digest != now.teacher_digest) {
    out.push_back(input_differs("teacher", "the teacher",
                                digest_change(before.teacher_digest, now.teacher_digest)));
  }
  if (differs(&LearnerCheck::template_digest)) {
    out.push_back(input_differs(
        flags.has("chat-template") ? FlagName("chat-template") : FlagName("model"),
        "the chat template", digest_change(before.template_digest, now.template_digest)));
  }
  if (out.empty() && differs(&LearnerCheck::cache_digest)) {
    out.push_back(input_differs(
        "data",
        config::is_diffusion(flags) ? "the list of samples and captions" : "the tokenized data",
        digest_change(before.cache_digest, now.cache_digest)));
  }
  if (mixture_of(recorded.flags) != mixture_of(flags)) {
    out.push_back(input_differs("data", "the mixture of the sources",
                                strf("{} -> {}", mixture_of(recorded.flags), mixture_of(flags))));
  }
  return out;
}

// A checkpoint's contract has the first bytes of the SHA-256 of the base model's digest as text.
// The only trainer of an RL run has the digest in its cuts. Empty if neither is here.
Bytes recorded_model_hash(const sync::CoreState* checkpoint, const Launch& launch) {
  if (checkpoint != nullptr) {
    const auto& contract = checkpoint->contract;
    const auto found = std::ranges::find(contract, "base-model", &wire::ContractPair::name);
    if (found != contract.end()) {
      return {found->hash.begin(), found->hash.end()};
    }
  }
  const std::filesystem::path cuts = cuts_folder(launch.paths, 0);
  const Result<store::Snapshot> cut =
      store::read_snapshot(cuts / store::snapshot_name(store::newest_snapshot_step(cuts)));
  const std::string digest =
      cut ? text_in(member(try_parse_json(cut->manifest), "recipe"), "base") : "";
  const Sha256 hash = sha256(as_bytes_view(digest));
  return digest.empty() ? Bytes() : Bytes(hash.begin(), hash.end());
}

// Accepts the run's model also after `yeto merge` has repaired it.
Result<std::vector<FlagError>> compare_model(const RunRecord& recorded, const Bytes& recorded_hash,
                                             const FlagValues& flags, Facts& facts,
                                             const Context& context) {
  const auto is_recorded = [&](const Sha256& digest) {
    const Sha256 hash = sha256(as_bytes_view(hex(digest)));
    return std::equal(recorded_hash.begin(), recorded_hash.end(), hash.begin());
  };
  context.say("comparing the model's weights with those that the run started from\n");
  YETO_ASSIGN(const adapter::ModelIdentity model, identity_of_model(flags));
  if (is_recorded(model.digest)) {
    return std::vector<FlagError>();
  }
  const auto original = std::ranges::find_if(model.same_model_as, is_recorded);
  if (original == model.same_model_as.end()) {
    const FlagName flag = flags.has("model-file") ? FlagName("model-file") : FlagName("model");
    return std::vector{input_differs(
        flag, "the model",
        strf("the weights or the configuration of {} are not those that the checkpoint records",
             flags.text(flag)))};
  }
  facts.repaired_digests.emplace_back(hex(model.digest), hex(*original));
  facts.repaired_digests.emplace_back(facts.check->tokenizer_digest,
                                      first_tokenizer_digest(recorded));
  return std::vector<FlagError>();
}

// The name and digest of each file. Folders are left out: they are named after the original paths.
// So are the versions that launch chose for --requirements, since a resumed run keeps its own.
Result<std::set<std::string>> packed_files(const std::filesystem::path& folder) {
  std::set<std::string> out;
  for (const FileEntry& file : files_in(folder, folder)) {
    YETO_ASSIGN(const Sha256 digest, sha256_file(folder / file.name));
    if (!file.name.ends_with(".pyc") && !file.name.ends_with(".pins")) {
      out.insert(strf("{}/{}", std::filesystem::path(file.name).filename().string(), hex(digest)));
    }
  }
  return out;
}

std::string without_folders(const Notes& names) {
  Notes out;
  for (const std::string& name : names) {
    out.push_back(!Place(name).is_url() ? name.substr(name.rfind('/') + 1) : name);
  }
  return joined(out);
}

// An RL run loads the copy of its code that is in its folder. Code that the command names is packed
// in the same way, and must give the same files.
Checked compare_code(const FlagValues& given, const Launch& launch, const Context& context) {
  RunRecord with_code = launch.record;
  FlagName named;
  for (const FlagName flag : kCodeFlags) {
    if (is_typed(given, flag)) {
      const std::string before = without_folders(launch.record.flags.list(flag));
      if (const std::string now = without_folders(given.list(flag)); now != before) {
        return fail(input_differs(flag, "the name", strf("\"{}\" -> \"{}\"", before, now)));
      }
      with_code.flags = with_flags(with_code.flags, {{flag, given.text(flag)}});
      named = flag;
    }
  }
  if (named.empty()) {
    return Unit{};
  }
  YETO_ASSIGN(const LearnerCheck check, run_learner_check(with_code, {}, context));
  YETO_ASSIGN(const auto before, packed_files(launch.paths.code()));
  YETO_ASSIGN(const auto now, packed_files(RunPaths{check.code->path()}.code()));
  Notes changed;
  std::ranges::set_symmetric_difference(before, now, std::back_inserter(changed));
  if (changed.empty()) {
    return Unit{};
  }
  FlagError error = input_differs(named, split(changed.front(), '/').front(),
                                  "it differs from the copy in " + launch.paths.code().string());
  error.hints = {"remove the flag: the run loads that copy; changed code needs a new run"};
  return fail(error);
}

}  // namespace

std::vector<FlagError> find_inputs(const FlagValues& given, Gatherer& gatherer,
                                   const Registry& registry) {
  auto [spellings, errors] =
      locate_places(without_flags(gatherer.launch.record.flags,
                                  {"output", "hf-public", "hf-replace", "cluster-prefix"}),
                    registry);
  std::ranges::copy(spellings, std::back_inserter(gatherer.facts.spellings));
  const FlagValues flags = with_spelling(gatherer.launch.record.flags, spellings);
  const std::string command = command_with_inputs(given, flags, errors);
  for (FlagError& error : errors) {
    if (!is_typed(given, FlagName::unchecked(error.flag.substr(2)))) {
      error.hints = {"restore it at that path, or name its new place: " + command};
    }
  }
  return errors;
}

Checked check_same_inputs(const FlagValues& given, const sync::CoreState* checkpoint,
                          Gatherer& gatherer, const Context& context) {
  Launch& launch = gatherer.launch;
  Facts& facts = gatherer.facts;
  const RunRecord& recorded = facts.stored->record;
  YETO_TRY(gatherer.resolve(Stage::kLearner));
  YETO_TRY(check_sandboxes(launch));
  YETO_TRY(compare_code(given, launch, context));
  YETO_ASSIGN(launch.check, run_learner_check(launch.record, launch.paths.root, context));
  facts.check = launch.check;
  double tokens = 0;
  for (const sync::SeatTokens& seat :
       checkpoint != nullptr ? checkpoint->seats : std::vector<sync::SeatTokens>()) {
    tokens += static_cast<double>(seat.tokens);
  }
  upgrade_to_check(facts.stored->record, launch, checkpoint != nullptr ? checkpoint->term : 0,
                   tokens);
  const FlagValues& flags = launch.record.flags;
  // A commit on the Hub stands for its weights, which need not be downloaded.
  const std::string commit = launch.check.model_revision.empty() ? flags.text("model-revision")
                                                                 : launch.check.model_revision;
  const bool same_commit = !flags.has("model-file") && !flags.text("model").starts_with('/') &&
                           flags.text("model") == recorded.flags.text("model") &&
                           commit == recorded.flags.text("model-revision");
  std::vector<FlagError> other_model;
  if (const Bytes hash = recorded_model_hash(checkpoint, launch); !hash.empty() && !same_commit) {
    const FlagValues pinned =
        commit.empty() ? flags : with_flags(flags, {{"model-revision", commit}});
    YETO_ASSIGN(other_model, compare_model(recorded, hash, pinned, facts, context));
  }
  YETO_TRY(fail_if_any(
      {compare_data(recorded, launch, facts), compare_other_weights(recorded, launch.check)}));
  YETO_TRY(fail_if_any({other_model}));
  // A backend of the user's own may size its batch by the number of islands.
  if (const auto batch = parse_learner_check(recorded.check_json).gradient_batch;
      launch.resized && batch && batch != launch.check.gradient_batch) {
    return fail(keeps_islands(recorded, strf("its global batch would change from {:g} to {:g}",
                                             *batch, launch.check.gradient_batch.value_or(0))));
  }
  return Unit{};
}

}  // namespace yeto::fleet::ops
