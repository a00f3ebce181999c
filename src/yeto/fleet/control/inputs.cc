// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/inputs.h"

#include <fnmatch.h>

#include <set>

#include "yeto/artifact/pipeline.h"
#include "yeto/base/files.h"
#include "yeto/base/words.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/conditions.h"
#include "yeto/config/secrets.h"
#include "yeto/config/versions.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/providers/clouds.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/input_stamps.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/spec/slurm_options.h"
#include "yeto/fleet/spec/state_in_bucket.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

bool has_template_file(const FlagValues& flags) {
  return flags.has("chat-template") &&
         !config::is_inline_template(flags.text("chat-template"), flags.text("conventions"));
}

constexpr std::size_t kDigestDigits = 64;

bool is_model_file(const fs::path& file) {
  static const std::set<fs::path> suffixes = {".safetensors", ".json",     ".txt", ".model",
                                              ".jinja",       ".tiktoken", ".py"};
  return suffixes.contains(file.extension()) && !file.filename().string().starts_with('.');
}

// Without it a node would find another tokenizer or configuration, and another digest.
bool is_part_of_base(const std::string& name) {
  return std::ranges::any_of(
      split(
          "config.json generation_config. tokenizer special_tokens_map. added_tokens. vocab. "
          "merges. spiece. chat_template. model.safetensors preprocessor_config. processor_config.",
          ' '),
      [&](const std::string& begin) { return name.starts_with(begin); });
}

// By the lines of a .yetoignore, read as those of a .gitignore: the last that fits counts. Git's
// own file is not asked, since it usually names the weights.
bool is_ignored(const std::string& name, const std::string& lines) {
  bool ignored = false;
  for (std::string line : split(lines, '\n')) {
    line.erase(line.find_last_not_of(" \r") + 1);
    const bool again = line.starts_with('!');
    line.erase(0, again ? 1 : 0);
    line.erase(0, line.starts_with('/') ? 1 : line.starts_with("**/") ? 3 : 0);
    if (!line.starts_with('#') && ::fnmatch(line.c_str(), name.c_str(), 0) == 0) {
      ignored = !again;
    }
  }
  return ignored;
}

Status add_model_files(const fs::path& model, std::set<fs::path>& out) {
  if (artifact::is_pipeline(model)) {
    YETO_ASSIGN(const std::vector<std::string> names, artifact::pipeline_files(model));
    for (const std::string& name : names) {
      out.insert(model / name);
    }
    return Unit{};
  }
  std::error_code problem;
  std::string ignore;
  if (fs::exists(model / ".yetoignore", problem)) {
    YETO_ASSIGN(ignore, read_text_file(model / ".yetoignore"));
  }
  for (const fs::directory_entry& entry : fs::directory_iterator(model, problem)) {
    if (!entry.is_regular_file(problem) || !is_model_file(entry.path()) ||
        (is_ignored(entry.path().filename(), ignore) &&
         !is_part_of_base(entry.path().filename()))) {
      continue;
    }
    if (config::looks_like_key_file(entry.path().filename())) {
      return fail(
          ErrorCode::kUnsafe,
          "a file in the model folder looks like a private key and would be copied to every node",
          entry.path().string(),
          "move it out of the folder, or list it in a .yetoignore file there");
    }
    out.insert(entry.path());
  }
  for (const fs::directory_entry& entry :
       fs::directory_iterator(model / "additional_chat_templates", problem)) {
    if (entry.is_regular_file(problem) && entry.path().extension() == ".jinja") {
      out.insert(entry.path());
    }
  }
  return Unit{};
}

Status add_rows(const std::string& text, bool held_out, const FlagValues& flags,
                std::set<fs::path>& out) {
  const bool is_media = config::is_diffusion(flags);
  data::Source source;
  source.version = config::recipe_version_of(flags);
  YETO_ASSIGN(source.word, data::parse_source(text));
  source.word.held_out = held_out;
  YETO_TRY(is_media ? data::find_media(source) : data::find_here(source));
  for (const data::SourceFile& file : source.files) {
    out.insert(file.path.lexically_normal());
  }
  const fs::path place = source.word.place;
  if (is_media && !source.files.empty()) {
    for (const fs::path& config : data::dataset_configs_in(place)) {
      out.insert(config.lexically_normal());
    }
  }
  for (const FileEntry& file : source.kind == data::SourceKind::kSaved ? files_in(place, place)
                                                                       : std::vector<FileEntry>()) {
    if (file.name.ends_with(".json")) {  // they say which files are which split
      out.insert((place / file.name).lexically_normal());
    }
  }
  return Unit{};
}

// The image files that rows name. Remote rows can name only those in an --image-folder.
Status add_images(const FlagValues& flags, std::set<fs::path>& out) {
  const std::string config = read_text_file(flags.text("model") + "/config.json").value_or("");
  const bool is_text_model = !config.empty() && config.find("vision_config") == std::string::npos;
  if (is_text_model || !config::recipe_has(flags, Behavior::kImageRows) || !flags.has("data")) {
    return Unit{};
  }
  data::FlagTexts texts;
  for (const FlagName name :
       FlagNames{"data", "val-data", "data-revision", "data-columns", "max-rows", "max-row-bytes",
                 "lossy", "cache-dir", "image-folder", "recipe-version"}) {
    texts[std::string(name)] = flags.list(name);
  }
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(texts));
  data::RowsRecipe& rows = recipe.rows;
  rows.digests = false;
  if (rows.images.folders.empty() || (flags.on("offline") && flags.on("dry-run"))) {
    rows.revision.clear();
    std::erase_if(rows.sources, [](const auto& word) { return !word.place.starts_with('/'); });
  }
  YETO_ASSIGN(const std::vector<data::Source> sources, data::find_sources(rows));
  Result<data::ImageFiles> found = data::find_image_files(rows, sources);
  if (found) {
    out.merge(found->files);
  }
  // The learner's check explains what is wrong with the rows.
  return found || found.error().code == ErrorCode::kData ? Status(Unit{}) : fail(found.error());
}

// Where the Hub's own client looks.
std::string hub_token() {
  const std::string home = variable(
      "HF_HOME", variable("XDG_CACHE_HOME", variable("HOME") + "/.cache") + "/huggingface");
  const std::string text = renewed_variable(
      "HF_TOKEN", read_text_file(variable("HF_TOKEN_PATH", home + "/token")).value_or(""));
  return text.substr(0, text.find_first_of("\r\n"));
}

// Of the places that the holder reads or writes: "s3", "hf" …
std::set<std::string> schemes_for(Holder holder, const FlagValues& flags) {
  std::vector<FlagName> names = {"model",       "data",     "val-data", "snapshot-store",
                                 "cache-store", "rl-store", "teacher"};
  const std::size_t islands = parse_fleet(flags.text("gpu")).fleet.slots.size();
  if (holder == Holder::kHead ||
      (config::trains_alone(flags) && state_goes_to_bucket(flags, islands))) {
    names.insert(names.end(), {"output", "control-store", "checkpoint-copy"});
  }
  std::set<std::string> out;
  for (const FlagName name : names) {
    for (const std::string& place : flags.list(name)) {
      if (const std::size_t end = place.find("://"); !place.starts_with('/')) {
        out.insert(end == place.npos ? "hf" : place.substr(0, end));
      }
    }
  }
  return out;
}

}  // namespace

Result<std::vector<fs::path>> input_files(const FlagValues& flags) {
  std::set<fs::path> out;
  YETO_TRY(add_model_files(flags.text("model"), out));
  if (flags.has("model-file")) {  // It replaces the denoisers' weights.
    std::erase_if(out, [](const fs::path& file) {
      const std::string part = file.parent_path().filename();
      return file.extension() == ".safetensors" &&
             (part == "unet" || part.starts_with("transformer"));
    });
  }
  if (flags.has("teacher")) {
    YETO_TRY(add_model_files(flags.text("teacher"), out));
  }
  if (has_template_file(flags)) {
    out.insert(flags.text("chat-template"));
  }
  for (const FlagName flag : FlagNames{"diffusion-adapter", "model-file", "training-adapter"}) {
    for (const std::string& file : flags.list(flag)) {
      out.insert(file);
    }
  }
  for (const FlagName flag : FlagNames{"data", "val-data"}) {
    for (const std::string& text : flags.list(flag)) {
      YETO_TRY(add_rows(text, flag == "val-data", flags, out));
    }
  }
  YETO_TRY(config::is_diffusion(flags) ? Unit{} : add_images(flags, out));
  return std::vector<fs::path>(out.begin(), out.end());
}

Status stage_inputs(const RunPaths& paths, const RunRecord& record) {
  YETO_ASSIGN(const std::vector<fs::path> files, input_files(record.flags));
  std::string stamps;
  for (const fs::path& file : files) {
    stamps += input_stamp(file) + "\n";
    const fs::path link = paths.inputs() / file.relative_path();
    std::error_code problem;
    fs::create_directories(link.parent_path(), problem);
    fs::create_symlink(file, link, problem);
    if (problem) {
      return fail(io_error("cannot link an input file", link.string(), problem.value()));
    }
  }
  if (!files.empty() && !record.slurm_offers().empty()) {
    YETO_TRY(put_file(paths.root / kInputStamps, stamps));
  }
  std::string list;  // as sha256sum writes it
  for (const fs::path& place :
       {paths.run_json(), paths.lineage_json(), paths.parent(), paths.code(), paths.inputs()}) {
    for (const FileEntry& file : files_in(paths.root, place)) {
      if (file.name.starts_with("parent/samples/") || file.name.starts_with("parent/comfyui/")) {
        continue;  // They are large, and no island reads them.
      }
      YETO_ASSIGN(const Sha256 digest, sha256_file(paths.root / file.name));
      list += strf("{}  {}\n", hex(digest), file.name);
    }
  }
  return write_file_atomic(paths.input_list(), list);
}

Result<std::vector<FileEntry>> read_inputs(const RunPaths& paths) {
  YETO_ASSIGN(const std::string list, read_text_file(paths.input_list()));
  std::vector<FileEntry> out;
  for (const std::string& line : split(list, '\n')) {
    if (line.size() > kDigestDigits + 2) {
      const std::string name = line.substr(kDigestDigits + 2);
      out.push_back({name, size_of(paths.root / name), line.substr(0, kDigestDigits)});
    }
  }
  return out;
}

std::vector<std::string> secrets_for(Holder holder, const FlagValues& flags) {
  static constexpr std::pair<const char*, const char*> kByScheme[] = {
      {"s3 s3a r2 oss",
       "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_REGION AWS_DEFAULT_REGION "
       "AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3"},
      {"oss",
       "OSS_ENDPOINT OSS_REGION OSS_ACCESS_KEY_ID OSS_ACCESS_KEY_SECRET OSS_SESSION_TOKEN "
       "ALIBABA_CLOUD_ACCESS_KEY_ID ALIBABA_CLOUD_ACCESS_KEY_SECRET ALIBABA_CLOUD_SECURITY_TOKEN"},
      {"gs", "GOOGLE_SERVICE_ACCOUNT_KEY"},
      {"az abfs abfss",
       "AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_SAS_KEY"},
      {"modal", "MODAL_TOKEN_ID MODAL_TOKEN_SECRET MODAL_ENVIRONMENT"},
      {"hf", "HF_TOKEN HF_ENDPOINT"}};
  const std::set<std::string> used = schemes_for(holder, flags);
  std::vector<std::string> out;
  for (const auto& [schemes, names] : kByScheme) {
    const bool needed = std::ranges::any_of(
        split(schemes, ' '), [&](const std::string& one) { return used.contains(one); });
    for (const std::string& name : needed ? split(names, ' ') : std::vector<std::string>()) {
      if (const std::string value = name == "HF_TOKEN" ? hub_token() : renewed_variable(name);
          !value.empty()) {
        out.push_back(strf("{}={}", name, value));
      }
    }
  }
  std::vector<std::string> named = flags.list("reward-env");
  if (flags.has("rollout-url") || flags.has("teacher-url")) {
    named.emplace_back("YETO_ENGINE_KEY");
  }
  for (const std::string& name : named) {
    if (const std::string value = variable(name); !value.empty()) {
      out.push_back(strf("{}={}", name, value));
    }
  }
  return out;
}

namespace {

// The extras of the yeto package that the island's program needs on machines like `slot`.
std::string extras_for(const FlagValues& flags, const Slot& slot, const IslandSpec& island) {
  const DeviceKind& device = island.device_on(slot);
  const std::string backend = backend_of(flags, slot);
  if (backend == "mlx") {
    return "mlx,object-store";
  }
  // Of a rollout island's programs, only the hf engine and torchrun need Yeto's PyTorch.
  const std::string engine = flags.text("rollout-engine");
  const bool on_cuda = device.name == "cuda" && flags.text("device") != "cpu";
  if (config::is_rl(flags) && !island.trains() && slot.nodes == 1 &&
      (engine == "auto" ? on_cuda : engine != "hf")) {
    return "object-store,rl-rollout";
  }
  const bool may_use_liger = on_cuda && backend != "megatron" && !config::is_diffusion(flags) &&
                             flags.text("kernel-backend") != "native";
  std::string out = strf("train,data,object-store{}{}{}", device.extras.empty() ? "" : ",",
                         device.extras, may_use_liger ? ",a100-liger" : "");
  const std::string_view own = config::kind_of(flags).extra;
  out += own.empty() ? "" : strf(",{}", own);
  // Miles and verl have Megatron-Core in their own environments.
  const std::string framework = flags.text("rl-backend", "native");
  const bool may_be_native = framework == "native" || framework == "auto";
  return out + (backend == "megatron" && island.trains() && may_be_native ? ",megatron" : "");
}

}  // namespace

NodeSpec node_spec(const RunRecord& record, int seat, const Slot& slot) {
  const RunPaths there{"."};
  RunRecord copy = record;
  FlagValues& flags = copy.flags;
  for (const FlagName flag :
       FlagNames{"model", "teacher", "chat-template", "diffusion-adapter", "model-file",
                 "training-adapter", "data", "val-data", "image-folder"}) {
    if (flag == "chat-template" && !has_template_file(flags)) {
      continue;
    }
    std::string text;
    for (const std::string& place : flags.list(flag)) {
      text += strf("{}{}{}", text.empty() ? "" : "\n",
                   place.starts_with('/') ? there.inputs().string() : "", place);
    }
    if (!text.empty()) {
      flags.set(flag, {text, "", "rule"});
    }
  }
  if (flags.has("resume-from")) {
    flags.set("resume-from", {there.parent().string(), "", "rule"});
  }
  // A node has no run.json by which to recognise a run of the first release. The learners of
  // version 0.1.0 need no telling, and some lack the flag.
  if (!flags.has("recipe-version") && record.version != "0.1.0") {
    flags.set("recipe-version", {"1", "", "rule"});
  }
  flags.set("cache-dir", {"./cache", "", "rule"});  // no rows stay on a host
  const IslandSpec island = record.spec(seat);
  NodeSpec out{.seat = seat,
               .ranks = ranks_per_node(flags, slot, island),
               .slot = slot.text(),
               .version = record.version,
               .island = island};
  out.extras = extras_for(flags, slot, island);
  out.extras += schemes_for(Holder::kNode, record.flags).contains("modal") ? ",modal" : "";
  out.flags = island_flags(copy, there, seat, slot);
  out.env = island_env(record, slot, island);
  std::ranges::move(seat_env(record, there, seat), std::back_inserter(out.env));
  out.env.push_back("YETO_BASE_FOLDER=" + record.flags.text("model"));
  int number = 0;
  for (const std::string& file : record.flags.list("model-file")) {
    out.env.push_back(strf("YETO_MODEL_FILE_{}={}", number++, file));
  }
  out.env.emplace_back("YETO_FIRST_CARD=0");
  if (const std::string store = flags.text("model-store"); !store.empty()) {
    out.env.push_back("YETO_MODEL_STORE=" + (store.starts_with('/') ? store : kModelStoreMount));
  }
  if (const std::optional<BucketPlaces> places = bucket_places_of(record)) {
    out.bucket = {places->versions,
                  places->result,
                  config::versions_kept(flags),
                  config::delivers_best(flags),
                  flags.on("hf-public"),
                  flags.on("hf-replace")};
  }
  out.cuts = seat < seats_with_cuts(record);
  out.stays = record.offers.contains(seat) &&
              (flags.on("keep") || flags.on("keep-abandoned") || can_hold_result(record, slot));
  out.secrets = secrets_for(Holder::kNode, record.flags);
  out.orphan_s = flags.number("orphan-timeout", out.orphan_s);
  if (slot.is_slurm() && !flags.given("orphan-timeout")) {
    out.orphan_s = kJobOrphanS;
  }
  return out;
}

}  // namespace yeto::fleet
