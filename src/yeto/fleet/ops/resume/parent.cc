// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/resume/parent.h"

#include <algorithm>
#include <filesystem>

#include "yeto/adapter/base_model.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/pipeline.h"
#include "yeto/artifact/trained.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/ops/results/find_result.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/child_flags.h"
#include "yeto/lineage/branch.h"
#include "yeto/migrate/flags.h"
#include "yeto/migrate/record.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

Result<lineage::ParentTrust> trust_of(const FlagValues& flags) {
  lineage::ParentTrust out;
  if (flags.has("adapter-sha256")) {
    const auto bytes = from_hex(flags.text("adapter-sha256"));
    if (!bytes || bytes->size() != Sha256{}.size()) {
      return fail(ErrorCode::kType, "--adapter-sha256 takes 64 hex digits",
                  flags.text("adapter-sha256"), "copy tree_sha256 from yeto_manifest.json");
    }
    std::copy(bytes->begin(), bytes->end(), out.tree_sha256.emplace().begin());
  }
  if (flags.has("adapter-signer")) {
    YETO_ASSIGN(out.signer, artifact::read_public_key(flags.text("adapter-signer")));
  }
  return out;
}

// Converts a diffusion LoRA of another tool into an adapter in `scratch`, and returns that folder.
// Any other parent stays at its `place`.
Result<std::string> import_lora_file(Launch& launch, const std::string& place,
                                     const fs::path& scratch) {
  const FlagValues& flags = launch.record.flags;
  std::error_code problem;
  const auto has = [&](const char* name) { return fs::exists(fs::path(place) / name, problem); };
  if (!config::is_diffusion(flags) || !flags.has("branch-from") || !fs::exists(place, problem) ||
      has("diffusion.json") || has("yeto_manifest.json") || has("MANIFEST.json")) {
    return place;
  }
  if (flags.has("adapter-sha256") || flags.has("adapter-signer")) {
    if (has("adapter_config.json")) {
      return place;
    }
    return fail(ErrorCode::kConflict, "a LoRA file has no manifest to verify", place,
                "remove --adapter-sha256 and --adapter-signer");
  }
  std::vector<std::string> argv = {"import_lora", "--lora=" + place, "--out=" + scratch.string()};
  std::ranges::move(config::forward_argv(flags, config::kToLearner), std::back_inserter(argv));
  if (contacts_nothing(flags)) {
    argv.emplace_back("--offline");
  }
  YETO_ASSIGN(const std::string text, ask_diffusion(argv, "the LoRA file"));
  const auto answer = try_parse_json(text);
  for (const auto& note : member(answer, "notes")) {
    launch.notes.push_back(note.get<std::string>());
  }
  return scratch.string();
}

bool keeps_template(const FlagValues& flags) {
  return lineage::uses_parent_files(flags) && !flags.has("chat-template");
}

void add_merges(const FlagValues& flags, lineage::Recipe& recipe) {
  for (const auto& [field, value] : merge_recipe(flags)) {
    recipe.fields[field].text = value;
  }
}

// The refusals of a parent for `changes`. Their hints offer only what would be accepted.
std::vector<FlagError> refusals_of(const StartingPoint& begin, const RunRecord& record,
                                   const std::vector<lineage::Change>& changes) {
  const bool allowed = record.flags.on("allow-weights-only");
  const bool same_model =
      std::ranges::find(changes, "base", &lineage::Change::field) == changes.end();
  std::string branch;
  if (!begin.is_branch && same_model && can_branch(begin.parent, record)) {
    branch = strf(", or start a new training with --branch-from in place of --resume-from{}",
                  allowed ? " and --allow-weights-only" : "");
  }
  std::vector<FlagError> out;
  if (!begin.parent.snapshot && !allowed) {
    out.push_back(
        flag_error(ErrorCode::kConflict, "--resume-from",
                   "--resume-from holds only weights: the optimizer, step count and data "
                   "position would be reset",
                   begin.parent.folder.string(),
                   {strf("pass a full snapshot{}{}",
                         changes.empty() ? ", or add --allow-weights-only" : "", branch)}));
  }
  for (const lineage::Change& change : changes) {
    const std::string flag = change.flag();
    out.push_back(flag_error(ErrorCode::kConflict, flag.empty() ? "--resume-from" : flag,
                             change.text(), "", {change.remedy() + branch}));
  }
  return out;
}

// Leaves the digests of the model's files out of the comparison. Those of the template and the
// tokens still show whether the rows are read as before.
void accept_repaired_base(const StartingPoint& begin, lineage::Recipe& now, Facts& facts) {
  const auto unquoted = [](std::string text) {
    std::erase(text, '"');
    return text;
  };
  for (const char* field : {"base", "tokenizer", "tokenizer_sha256"}) {
    if (begin.parent.snapshot) {  // The island compares its recipe too.
      facts.repaired_digests.emplace_back(unquoted(now.fields[field].text),
                                          unquoted(told_by(begin.parent, field).value_or("")));
    }
    now.fields.erase(field);
  }
}

}  // namespace

Result<adapter::ModelIdentity> identity_of_model(const FlagValues& flags) {
  if (flags.has("model-file")) {
    YETO_ASSIGN(const Sha256 digest, artifact::checkpoint_digest(flags.list("model-file")));
    return adapter::ModelIdentity{digest};
  }
  const std::string revision =
      flags.has("model-revision") ? "@" + flags.text("model-revision") : "";
  YETO_ASSIGN(const fs::path folder, adapter::find_model(flags.text("model") + revision));
  return adapter::identify_model(folder, flags.on("trust-remote-code"));
}

bool upgrade_to_check(RunRecord& stored, Launch& launch, std::uint64_t term, double tokens) {
  const FlagValues& flags = launch.record.flags;
  const fs::path cache = flags.text("cache-dir", data::CacheFolder::default_dir().string());
  const std::optional<std::string> note =
      migrate::accept_todays_rules({stored.flags, stored.check_json},
                                   {flags, launch.check.json, term, tokens, cache / "downloads"});
  if (note && !note->empty()) {
    launch.notes.push_back(*note);
  }
  return note.has_value();
}

Status find_parent(Launch& launch, const Context& context) {
  const FlagValues& flags = launch.record.flags;
  const bool branch = flags.has("branch-from");
  if (!branch && !flags.has("resume-from")) {
    return Unit{};
  }
  YETO_ASSIGN(const std::string place, branch
                                           ? find_parent_source(flags.text("branch-from"), context)
                                           : flags.text("resume-from"));
  if (std::error_code problem; !branch && place.find('/') == place.npos &&
                               !fs::exists(place, problem) && context.registry.find(place)) {
    return fail(ErrorCode::kNotFound, strf("--resume-from takes a folder, and {} is a run", place),
                "", "yeto launch --resume-run " + place);
  }
  if (std::error_code problem; contacts_nothing(flags) && !fs::exists(place, problem) &&
                               Place(place).kind() != Place::Kind::kMount) {
    return fail(ErrorCode::kNotFound, "with --offline, the run can start only from a local folder",
                place, "download it first, or remove --offline");
  }
  StartingPoint& out = launch.start.emplace();
  out.is_branch = branch;
  out.place = place;
  YETO_ASSIGN(auto scratch, exporting::TemporaryFolder::make());
  out.scratch = std::make_shared<exporting::TemporaryFolder>(std::move(scratch));
  YETO_ASSIGN(const lineage::ParentTrust trust, trust_of(flags));
  YETO_ASSIGN(const std::string source, import_lora_file(launch, place, out.scratch->path()));
  YETO_ASSIGN(out.parent, lineage::open_parent(source, trust, out.scratch->path()));
  if (out.is_foreign()) {
    out.parent.recipe.whole = false;
  }
  // A snapshot lies in islands/<seat>/snapshots/step-<n> below the folder of its run.
  if (out.parent.snapshot) {
    const fs::path root = out.parent.folder.parent_path().parent_path().parent_path().parent_path();
    if (const Result<RunRecord> run = read_run_record({root})) {
      add_merges(run->flags, out.parent.recipe);
      out.run = *run;
    }
  }
  return Unit{};
}

namespace {

// Takes what the migration has settled out of both recipes.
void leave_out_upgraded(Launch& launch, Facts& facts, lineage::Recipe& now) {
  StartingPoint& begin = *launch.start;
  auto& stored = begin.parent.recipe.fields;
  const double tokens = number_of(told_by(begin.parent, "run_tokens").value_or("")).value_or(0);
  std::vector<std::string> fields = migrate::uncompared_fields(artifact::recipe_json(stored));
  launch.check = *facts.check;
  if (begin.run && upgrade_to_check(*begin.run, launch, 0, tokens)) {
    facts.start->parent.recipe.fields["upgraded"].text =
        Json(begin.run->flags.list("upgraded")).dump();
    fields.emplace_back("data");
  }
  for (const std::string& field : fields) {
    stored.erase(field);
    now.fields.erase(field);
  }
}

}  // namespace

Checked compare_with_parent(Launch& launch, Facts& facts) {
  StartingPoint& begin = *launch.start;
  const RunRecord& record = launch.record;
  const LearnerCheck& check = *facts.check;
  Notes& notes = launch.notes;
  YETO_ASSIGN(lineage::Recipe now, lineage::recipe_from_json(check.recipe_json, true));
  add_merges(record.flags, now);
  if (!begin.is_branch) {
    leave_out_upgraded(launch, facts, now);
  }
  const artifact::Digest& base = begin.parent.manifest.base.tree_sha256;
  if (base) {
    // A commit on the Hub stands for a pipeline's weights, which need not be downloaded.
    const artifact::BasePart& before = begin.parent.manifest.base;
    const bool same_commit =
        config::is_diffusion(record.flags) && !record.flags.has("model-file") &&
        before.id == record.flags.text("model") && before.revision == check.model_revision;
    YETO_ASSIGN(const adapter::ModelIdentity found,
                same_commit ? adapter::ModelIdentity{*base} : identity_of_model(record.flags));
    now.fields["base"].text = strf("\"{}\"", hex(found.digest));
    if (found.digest != *base && found.matches(before)) {
      accept_repaired_base(begin, now, facts);
    }
  } else {
    notes.emplace_back(
        "the parent records no digest of its base model, so --model is not compared");
  }
  if (begin.parent.snapshot && !told_by(begin.parent, "outer")) {
    notes.emplace_back(
        "the snapshot is outside its run's folder, so the outer optimizer settings are not "
        "compared");
  }
  std::vector<lineage::Change> refused;
  begin.child = artifact::child_of(begin.parent.manifest, begin.is_branch ? "branch" : "resume");
  for (const lineage::Change& change : lineage::compare_recipes(begin.parent.recipe, now)) {
    if (change.field == "targets") {
      continue;  // It only tells whether two values of --lora-targets mean the same.
    }
    if (change.field == "parent_tokenizer") {
      continue;  // The digests of the data and the template cover it.
    }
    if (change.field == "template_sha256" && begin.is_branch && keeps_template(record.flags)) {
      continue;  // Delivery may have added defaults to its text.
    }
    const bool strict = !begin.is_branch || change.field == "base";
    if (strict && !change.reason.empty()) {
      refused.push_back(change);
      continue;
    }
    begin.child.parent->differences.push_back({change.field, change.before, change.after});
    lineage::Change allowed = change;
    allowed.reason.clear();  // It says why a resume would be refused.
    notes.push_back("changed since the parent: " + allowed.text());
  }
  return fail_if_any({refusals_of(begin, record, refused)});
}

Status keep_parent(const StartingPoint& begin, const RunPaths& paths) {
  YETO_TRY(artifact::copy_files(begin.parent.folder, paths.parent()));
  return write_file_atomic(paths.lineage_json(), artifact::manifest_to_json(begin.child));
}

}  // namespace yeto::fleet::ops
