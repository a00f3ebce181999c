// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/inputs.h"

#include <fnmatch.h>

#include <map>
#include <set>

#include "yeto/artifact/pipeline.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/secrets.h"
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

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr std::size_t kDigestDigits = 64;
constexpr const char* kHubFiles = "hub-files";  // Where tasks/diffusion/listing.py looks.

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

Status add_rows(const std::string& text, bool held_out, bool is_media, std::set<fs::path>& out) {
  data::Source source;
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
Status add_images(const RunSpec& spec, const data::FlagTexts& texts, std::set<fs::path>& out) {
  const std::string config = read_text_file(spec.inputs.model + "/config.json").value_or("");
  const bool is_text_model = !config.empty() && config.find("vision_config") == std::string::npos;
  if (is_text_model || spec.inputs.data.empty()) {
    return Unit{};
  }
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(texts));
  data::RowsRecipe& rows = recipe.rows;
  rows.digests = false;
  if (rows.images.folders.empty() || (spec.is_offline && spec.is_dry_run)) {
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

// The files that nodes get, by their place below inputs/. These include the small files of Hub
// datasets, which the learner's check has downloaded and listed, so that nodes do not use up the
// Hub's rate limit.
Result<std::map<fs::path, fs::path>> staged_files(const RunRecord& record) {
  constexpr std::size_t kListBytesMax = std::size_t{1} << 30;
  std::map<fs::path, fs::path> out;
  YETO_ASSIGN(const std::vector<fs::path> files, input_files(record.flags));
  for (const fs::path& file : files) {
    out[file.relative_path()] = file;
  }
  const Json check = try_parse_json(record.check_json);
  for (const Json& path : member(check, "hub_file_lists")) {
    const fs::path list = path.is_string() ? path.get<std::string>() : "";
    // After `yeto data gc` the list is gone, and nodes download the files.
    for (const std::string& name : split(read_text_file(list, kListBytesMax).value_or(""), '\n')) {
      if (!name.empty()) {
        out[fs::path(kHubFiles) / name] = list.parent_path() / name;
      }
    }
  }
  return out;
}

// Where the Hub's own client looks.
std::string hub_token() {
  const std::string home = variable(
      "HF_HOME", variable("XDG_CACHE_HOME", variable("HOME") + "/.cache") + "/huggingface");
  const std::string text = renewed_variable(
      "HF_TOKEN", read_text_file(variable("HF_TOKEN_PATH", home + "/token")).value_or(""));
  return text.substr(0, text.find_first_of("\r\n"));
}

// Of the places that the holder reads or writes.
std::set<Place::Service> services_for(Holder holder, const RunSpec& spec) {
  const RunSpec::Places& places = spec.places;
  std::vector<Place> used = {Place(spec.inputs.model), Place(spec.inputs.teacher), places.snapshots,
                             places.cache, places.rl};
  for (const auto& sources : {spec.inputs.data, spec.inputs.val_data}) {
    std::ranges::transform(sources, std::back_inserter(used), [](auto& one) { return Place(one); });
  }
  if (holder == Holder::kHead || places.state_goes_to_bucket) {
    used.insert(used.end(), {places.output, places.control, places.checkpoint_copy});
  }
  std::set<Place::Service> out;
  for (const Place& place : used) {
    const bool is_hub_id = place.kind() == Place::Kind::kPath && !place.is_absolute();
    out.insert(is_hub_id ? Place::Service::kHub : place.service());
  }
  if (out.contains(Place::Service::kOss)) {
    out.insert(Place::Service::kS3);
  }
  return out;
}

}  // namespace

Result<std::vector<fs::path>> input_files(const FlagValues& flags) {
  std::set<fs::path> out;
  const RunSpec spec = run_spec_of(flags);
  const RunSpec::Inputs& inputs = spec.inputs;
  YETO_TRY(add_model_files(inputs.model, out));
  if (!inputs.model_files.empty()) {  // It replaces the denoisers' weights.
    std::erase_if(out, [](const fs::path& file) {
      const std::string part = file.parent_path().filename();
      return file.extension() == ".safetensors" &&
             (part == "unet" || part.starts_with("transformer"));
    });
  }
  YETO_TRY(inputs.teacher.empty() ? Unit{} : add_model_files(inputs.teacher, out));
  out.insert(inputs.model_files.begin(), inputs.model_files.end());
  out.insert(inputs.other_files.begin(), inputs.other_files.end());
  for (const bool held_out : {false, true}) {
    for (const std::string& text : held_out ? inputs.val_data : inputs.data) {
      YETO_TRY(add_rows(text, held_out, spec.job.kind.bit == config::kDiffusionSft, out));
    }
  }
  YETO_TRY(spec.is_diffusion() ? Unit{} : add_images(spec, row_flags(flags), out));
  return std::vector<fs::path>(out.begin(), out.end());
}

Status stage_inputs(const RunPaths& paths, const RunRecord& record) {
  YETO_ASSIGN(const auto files, staged_files(record));
  std::string stamps;
  for (const auto& [name, file] : files) {
    stamps += input_stamp(file) + "\n";
    const fs::path link = paths.inputs() / name;
    std::error_code problem;
    fs::create_directories(link.parent_path(), problem);
    // A replacement node needs these files even if the cache has dropped them by then.
    const bool is_cached = *name.begin() == kHubFiles;
    if (is_cached) {
      fs::create_hard_link(file, link, problem);
    }
    if (!is_cached || problem) {
      fs::create_symlink(file, link, problem);
    }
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

std::vector<std::string> secrets_for(Holder holder, const RunSpec& spec) {
  using enum Place::Service;
  static constexpr std::pair<Place::Service, const char*> kByService[] = {
      {kS3,
       "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_REGION AWS_DEFAULT_REGION "
       "AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3"},
      {kOss,
       "OSS_ENDPOINT OSS_REGION OSS_ACCESS_KEY_ID OSS_ACCESS_KEY_SECRET OSS_SESSION_TOKEN "
       "ALIBABA_CLOUD_ACCESS_KEY_ID ALIBABA_CLOUD_ACCESS_KEY_SECRET ALIBABA_CLOUD_SECURITY_TOKEN"},
      {kGoogle, "GOOGLE_SERVICE_ACCOUNT_KEY"},
      {kAzure, "AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_SAS_KEY"},
      {kModal, "MODAL_TOKEN_ID MODAL_TOKEN_SECRET MODAL_ENVIRONMENT"},
      {kHub, "HF_TOKEN HF_ENDPOINT"}};
  const std::set<Place::Service> used = services_for(holder, spec);
  std::vector<std::string> out;
  for (const auto& [service, names] : kByService) {
    for (const std::string& name :
         used.contains(service) ? split(names, ' ') : std::vector<std::string>()) {
      if (const std::string value = name == "HF_TOKEN" ? hub_token() : renewed_variable(name);
          !value.empty()) {
        out.push_back(strf("{}={}", name, value));
      }
    }
  }
  for (const std::string& name : spec.job.secret_names) {
    if (const std::string value = variable(name); !value.empty()) {
      out.push_back(strf("{}={}", name, value));
    }
  }
  return out;
}

NodeSpec node_spec(const RunRecord& record, int seat, const Slot& slot) {
  const RunPaths there{"."};
  const RunSpec spec = record.run_spec();
  const IslandSpec island = record.spec(seat);
  NodeSpec out{.seat = seat,
               .ranks = ranks_per_node(record.flags, slot, island),
               .slot = slot.text(),
               .version = record.version,
               .island = island};
  out.extras = extras_for(record.flags, slot, island);
  out.extras += services_for(Holder::kNode, spec).contains(Place::Service::kModal) ? ",modal" : "";
  out.flags =
      island_flags(with_node_paths(record, there.inputs(), there.parent()), there, seat, slot);
  out.env = island_env(record, slot, island);
  std::ranges::move(seat_env(record, there, seat), std::back_inserter(out.env));
  out.env.push_back("YETO_BASE_FOLDER=" + spec.inputs.model);
  int number = 0;
  for (const std::string& file : spec.inputs.model_files) {
    out.env.push_back(strf("YETO_MODEL_FILE_{}={}", number++, file));
  }
  out.env.emplace_back("YETO_FIRST_CARD=0");
  if (const Place& store = spec.places.model_store) {
    out.env.push_back("YETO_MODEL_STORE=" +
                      (store.is_absolute() ? store.text() : kModelStoreMount));
  }
  if (const std::optional<BucketPlaces> places = bucket_places_of(record)) {
    out.bucket = {places->versions,     places->result,         spec.saving.versions_kept,
                  spec.saving.delivery, spec.places.hub_public, spec.places.hub_replace};
  }
  out.cuts = seat < seats_with_cuts(record);
  out.stays =
      record.offers.contains(seat) && (spec.fleet.keeps_failed || can_hold_result(record, slot));
  out.secrets = secrets_for(Holder::kNode, spec);
  out.recover_s = seconds(spec.timeouts.recover);
  out.max_restarts = spec.fleet.relaunches && out.recover_s > 0 ? spec.fleet.max_recoveries : 0;
  out.has_fast_paths = has_fast_paths(record, seat, slot);
  out.orphan_s = slot.is_slurm() && !spec.timeouts.orphan_is_given ? kJobOrphanS
                                                                   : seconds(spec.timeouts.orphan);
  return out;
}

}  // namespace yeto::fleet
