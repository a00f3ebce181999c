// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/parent.h"

#include <algorithm>
#include <set>
#include <utility>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/place.h"
#include "yeto/bridge/bridge.h"
#include "yeto/lineage/expert_rank.h"
#include "yeto/store/remote_store.h"

namespace yeto::lineage {
namespace {

namespace fs = std::filesystem;
using artifact::Manifest;

constexpr std::string_view kPickled[] = {"adapter_model.bin", "adapter_model.pt"};
constexpr std::string_view kSnapshotManifest = "MANIFEST.json";
constexpr std::size_t kCommitDigits = 40;
constexpr std::uint64_t kMaxFileBytes = std::uint64_t{64} << 30;
constexpr Nanos kHubTimeout = 24 * (3600 * kSecond);  // for a large model on a slow line

// --- where it is

// The Hub's branches move; a commit does not.
Status fetch_from_hub(std::string_view name, const fs::path& into) {
  const std::size_t at = std::min(name.find('@'), name.size());
  const std::string id(name.substr(0, at));
  const std::string commit(name.substr(std::min(at + 1, name.size())));
  const bool pinned = commit.size() == kCommitDigits &&
                      commit.find_first_not_of("0123456789abcdef") == std::string::npos;
  if (!pinned || std::count(id.begin(), id.end(), '/') != 1) {
    return fail(ErrorCode::kConfig, "an adapter on the Hub must be pinned to a commit",
                std::string(name),
                "write hf://org/name@COMMIT with the full 40-character commit hash");
  }
  bridge::Bridge hub({"hub", {}});
  const Json asked = {{"id", id}, {"commit", commit}, {"folder", fs::absolute(into).string()}};
  YETO_TRY(hub.call("repository", asked.dump(), kHubTimeout));
  return Unit{};
}

Status fetch_from_store(const std::string& url, const fs::path& into) {
  YETO_ASSIGN(const auto store, store::RemoteStore::open(url));
  YETO_ASSIGN(const std::vector<std::string> names, store->list());
  if (names.empty()) {
    return fail(ErrorCode::kNotFound, "no files were found under this URL", url,
                "pass the prefix that contains the adapter's files");
  }
  for (const std::string& name : names) {
    YETO_TRY(store::download_file(*store, name, into / name, kMaxFileBytes));
  }
  return Unit{};
}

Result<fs::path> bring_here(const std::string& place, const ParentTrust& trust,
                            const fs::path& scratch) {
  std::error_code problem;
  if (!Place(place).is_remote()) {
    if (!fs::is_directory(place, problem)) {
      return fail(ErrorCode::kNotFound, "there is no such folder", place,
                  "pass the folder of an adapter or a snapshot; yeto status NAME shows a run's");
    }
    return fs::canonical(place);
  }
  if (!trust.tree_sha256 && !trust.signer) {
    return fail(ErrorCode::kPermission,
                "a remote adapter must be verified by a digest or a signature", place,
                "pass --adapter-sha256 (the tree_sha256 in its manifest) or --adapter-signer (the "
                "public key that signed it)");
  }
  const std::string name = Place(place).is_hub() ? Place(place).name() : "";
  YETO_TRY(name.empty() ? fetch_from_store(place, scratch) : fetch_from_hub(name, scratch));
  return scratch;
}

// --- what it is

Result<Json> read_object(const fs::path& path) {
  YETO_ASSIGN(const std::string text, read_json_text(path, artifact::kMaxManifestBytes));
  Json json = try_parse_json(text);
  if (!json.is_object()) {
    return fail(ErrorCode::kDamaged, "the file is not a JSON object", path.string(),
                "use another copy of the adapter or snapshot");
  }
  return json;
}

// Flags that stand for a PEFT configuration.
Result<std::map<std::string, std::string>> form_of(const fs::path& folder) {
  const fs::path path = folder / artifact::kAdapterConfig;
  YETO_ASSIGN(const Json config, read_object(path));
  const auto refuse = [&](std::string what) {
    return fail(ErrorCode::kModel, std::move(what), path.string(),
                "merge it into its base model with yeto merge, and train the merged model");
  };
  const auto list = [&](const char* key) {
    const Json value = config.value(key, Json());
    if (value.is_string()) {
      return "re:" + value.get<std::string>();
    }
    std::set<std::string> names;  // PEFT writes them in any order
    for (const Json& one : value.is_array() ? value : Json::array()) {
      names.insert(one.get<std::string>());
    }
    std::string out;
    for (const std::string& name : names) {
      out += (out.empty() ? "" : ",") + name;
    }
    return out;
  };
  try {
    if (config.value("peft_type", "") != "LORA") {
      return fail(ErrorCode::kModel,
                  strf("training an adapter of type \"{}\" is not supported",
                       config.value("peft_type", "")),
                  path.string(),
                  "merge it with PEFT's merge_and_unload, and train the merged model");
    }
    const Result<std::uint64_t> expert_rank = expert_rank_of(config.dump());
    const std::string by_peft = peft_expert_targets(config.dump());
    if (!expert_rank && by_peft.empty()) {
      return refuse(expert_rank.error().what);
    }
    std::map<std::string, std::string> out = {
        {"lora-r", config.at("r").dump()},
        {"lora-alpha", config.value("lora_alpha", Json(8)).dump()},
        {"lora-targets", list("target_modules")},
        {"rslora", config.value("use_rslora", false) ? "true" : "false"},
        {"dora", config.value("use_dora", false) ? "true" : "false"}};
    if (!by_peft.empty()) {
      out["lora-expert-r"] = "peft";
      out["expert-targets"] = by_peft;
    } else if (*expert_rank > 0) {
      out["lora-expert-r"] = std::to_string(*expert_rank);
    }
    if (const std::string copies = list("modules_to_save"); !copies.empty()) {
      out["train-modules"] = copies;
    }
    return out;
  } catch (const Json::exception& problem) {
    return refuse(strf("the adapter's configuration is invalid: {}", problem.what()));
  }
}

Recipe recipe_of(const Manifest& manifest) {
  Recipe out{manifest.recipe, true};
  const auto add = [&](const char* field, const artifact::Digest& digest) {
    if (digest) {
      out.fields[field].text = strf("\"{}\"", hex(*digest));
    }
  };
  add("base", manifest.base.tree_sha256);
  add("tokenizer_sha256", manifest.base.tokenizer_sha256);
  add("template_sha256", manifest.base.template_sha256);
  add("data", manifest.cache_sha256);
  const artifact::CodePart& code = manifest.code;
  for (const auto& [library, version] : {std::pair{"torch", code.torch},
                                         {"transformers", code.transformers},
                                         {"tokenizers", code.tokenizers}}) {
    if (version) {
      out.fields[library].text = Json(*version).dump();
    }
  }
  return out;
}

// What the manifest of another kind says, in the form of an artifact's.
Result<Manifest> manifest_of(const Json& known, const fs::path& where) {
  const Json json = {{"schema", artifact::kSchema},
                     {"kind", known.at("kind")},
                     {"base", {{"tree_sha256", known.value("base", Json())}}},
                     {"files", known.at("files")}};
  YETO_ASSIGN(Manifest out, artifact::manifest_from_json(json.dump(), where.string()));
  out.tree_sha256 = artifact::tree_digest(out.files);
  return out;
}

// Before anything else is read of it.
Status check_trust(const fs::path& folder, const Manifest& manifest, const ParentTrust& trust) {
  YETO_TRY(artifact::check_files(folder, manifest, artifact::Depth::kBytes));
  const Sha256 found = artifact::tree_digest(manifest.files);
  if (trust.tree_sha256 && *trust.tree_sha256 != found) {
    return fail(ErrorCode::kDamaged,
                strf("the adapter's digest does not match --adapter-sha256: expected {}, found {}",
                     hex(*trust.tree_sha256), hex(found)),
                folder.string(), "check where the adapter came from before you use it");
  }
  if (trust.signer) {
    YETO_ASSIGN(const std::optional<artifact::PublicKey> signer, artifact::signer_of(folder));
    if (signer != trust.signer) {
      return fail(ErrorCode::kDamaged,
                  signer ? strf("the adapter is signed by a key other than --adapter-signer: {}",
                                hex(*signer))
                         : std::string("the adapter is not signed"),
                  folder.string(), "check where the adapter came from before you use it");
    }
  }
  return Unit{};
}

bool is_snapshot(const fs::path& folder) {
  std::error_code problem;
  return fs::exists(folder / kSnapshotManifest, problem);
}

Result<Parent> open_snapshot(const fs::path& folder, const ParentTrust& trust) {
  if (trust.signer) {  // a signature beside it would be that of something else
    return fail(ErrorCode::kPermission, "a snapshot has no signature", folder.string(),
                "pass --adapter-sha256 instead of --adapter-signer");
  }
  const fs::path path = folder / kSnapshotManifest;
  YETO_ASSIGN(const Json json, read_object(path));
  Json recipe = json.value("recipe", Json());
  if (json.value("schema", Json()) != Json("yeto.snapshot/1") || !recipe.is_object() ||
      !json.contains("files")) {
    return fail(ErrorCode::kDamaged, "the file is not a snapshot manifest", path.string(),
                "pass a folder such as islands/0/snapshots/step-000000500");
  }
  Parent out;
  out.folder = folder;
  out.snapshot = json.value("kind", Json()) == Json("full");
  YETO_ASSIGN(out.manifest, manifest_of({{"kind", "snapshot"},
                                         {"base", recipe.value("base", Json())},
                                         {"files", json["files"]}},
                                        path));
  YETO_TRY(check_trust(folder, out.manifest, trust));
  if (const Json flags = json.value("flags", Json()); flags.is_object()) {
    recipe.insert(flags.begin(), flags.end());
  }
  recipe["run_tokens"] = json.value("tokens", Json());
  YETO_ASSIGN(out.recipe, recipe_from_json(recipe.dump(), false));
  return out;
}

Result<Parent> open_adapter(const fs::path& folder, const ParentTrust& trust) {
  std::error_code problem;
  Parent out;
  out.folder = folder;
  for (const std::string_view name : kPickled) {
    if (!fs::exists(folder / artifact::kAdapterWeights, problem) &&
        fs::exists(folder / name, problem)) {
      return fail(ErrorCode::kModel,
                  strf("{} is a pickle file, which could run code when it is loaded", name),
                  folder.string(), "save the adapter as safetensors");
    }
  }
  Result<Manifest> manifest = artifact::read_adapter_manifest(folder);
  YETO_TRY(manifest);
  YETO_TRY(check_trust(folder, *manifest, trust));
  if (!manifest->kind.ends_with("adapter")) {
    return fail(ErrorCode::kModel, strf("the artifact is a {}, not an adapter", manifest->kind),
                folder.string(), "pass a full model with --model");
  }
  for (const std::string_view name : {artifact::kAdapterWeights, artifact::kAdapterConfig}) {
    if (!manifest->files.contains(std::string(name))) {
      return fail(ErrorCode::kDamaged, strf("the adapter's manifest does not list {}", name),
                  folder.string(), "download the adapter again");
    }
  }
  YETO_ASSIGN(out.form, form_of(folder));
  if (const auto untied = manifest->recipe.find("untie"); untied != manifest->recipe.end()) {
    out.form["untie"] = untied->second.text;
  }
  out.recipe = recipe_of(*manifest);
  if (!manifest->recipe.empty()) {
    out.recipe.fields["targets"].text = Json(out.form["lora-targets"]).dump();
  }
  out.manifest = std::move(*manifest);
  return out;
}

}  // namespace

Result<Manifest> read_parent_manifest(const fs::path& folder) {
  if (!is_snapshot(folder)) {
    return artifact::read_adapter_manifest(folder);
  }
  YETO_ASSIGN(const Parent parent, open_snapshot(folder, {}));
  return parent.manifest;
}

Result<Parent> open_parent(const std::string& place, const ParentTrust& trust,
                           const fs::path& scratch) {
  YETO_ASSIGN(const fs::path folder, bring_here(place, trust, scratch));
  return is_snapshot(folder) ? open_snapshot(folder, trust) : open_adapter(folder, trust);
}

}  // namespace yeto::lineage
