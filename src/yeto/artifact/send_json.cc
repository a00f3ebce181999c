// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>
#include <set>
#include <vector>

#include "yeto/artifact/draft.h"
#include "yeto/artifact/manifest.h"
#include "yeto/artifact/send.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/store/remote_store.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;
using Sizes = std::map<std::string, std::uint64_t>;

constexpr std::string_view kHubForms[] = {"hf://", "hub:"};
constexpr Nanos kCallTimeout = 4 * (3600 * kSecond);  // of the largest upload
// Stands below a URL from the first object to the last: who finds it finds an unfinished upload.
constexpr std::string_view kUnfinishedName = "yeto_manifest.json.part";

struct Repository {
  std::string id;      // org/name
  std::string branch;  // empty: the main one
};

// Nothing for a place that is not on the Hub.
std::optional<Repository> repository_of(std::string_view place) {
  for (const std::string_view form : kHubForms) {
    if (place.starts_with(form)) {
      const std::string_view name = place.substr(form.size());
      const std::size_t at = std::min(name.find('@'), name.size());
      return Repository{std::string(name.substr(0, at)),
                        std::string(name.substr(std::min(at + 1, name.size())))};
    }
  }
  return std::nullopt;
}

Result<Json> ask(bridge::Bridge& bridge, const char* method, const Json& params) {
  YETO_ASSIGN(const std::string text, bridge.call(method, params.dump(), kCallTimeout));
  Json answer = try_parse_json(text);
  if (!answer.is_object()) {
    return fail(ErrorCode::kProtocol, "the Python helper process did not return a JSON object",
                method);
  }
  return answer;
}

// All files of an artifact.
Result<Sizes> sizes_of(const fs::path& folder) {
  YETO_ASSIGN(std::vector<std::string> names, list_files(folder));
  for (const std::string_view own : {kSignatureName, kManifestName}) {
    if (std::error_code problem; fs::exists(folder / own, problem)) {
      names.emplace_back(own);
    }
  }
  Sizes sizes;
  for (const std::string& name : names) {
    std::error_code problem;
    sizes[name] = fs::file_size(folder / name, problem);
  }
  for (const auto& [name, file] : missing_weights(folder)) {
    sizes[name] = file.bytes;
  }
  return sizes;
}

Status compare(const Sizes& sent, const Json& found, const std::string& place) {
  for (const auto& [name, bytes] : sent) {
    if (!found.is_object() || found.value(name, Json()) != Json(bytes)) {
      return fail(ErrorCode::kDamaged,
                  strf("{} is missing or has the wrong size after the upload", name), place,
                  "upload the artifact again");
    }
  }
  return Unit{};
}

Result<std::string> send_to_hub(const fs::path& folder, const Repository& repository,
                                const SendOptions& options) {
  YETO_ASSIGN(const Sizes sent, sizes_of(folder));
  bridge::Bridge hub({"hub", {}});
  YETO_ASSIGN(const Json made, ask(hub, "upload",
                                   {{"id", repository.id},
                                    {"branch", repository.branch},
                                    {"folder", fs::absolute(folder).string()},
                                    {"public", options.is_public},
                                    {"replace", options.may_replace}}));
  const Json commit = made.value("commit", Json());
  if (!commit.is_string()) {
    return fail(ErrorCode::kProtocol,
                "the Python helper process did not return the commit of the upload", repository.id);
  }
  YETO_TRY(compare(sent, made.value("sizes", Json()), repository.id));
  return strf("hub:{}@{}", repository.id, commit.get<std::string>());
}

// The objects of a store below one URL.
class Prefix {
 public:
  explicit Prefix(std::string url) : url_(std::move(url)), bridge_({"store", {}}) {
    while (url_.ends_with('/') && !url_.ends_with("://")) {
      url_.pop_back();
    }
  }
  const std::string& url() const { return url_; }

  // Names with their sizes. What orphaned islands have saved is no part of any delivery.
  Result<Json> list() {
    YETO_ASSIGN(const Json listing, ask(bridge_, "list_below", {{"url", url_}}));
    Json out = Json::object();
    for (const Json& object : listing.value("objects", Json::array())) {
      if (object.is_object() && object.contains("name") && object["name"].is_string() &&
          !object["name"].get<std::string>().starts_with("rescued/")) {
        out[object["name"].get<std::string>()] = object.value("bytes", Json());
      }
    }
    return out;
  }
  Status put(std::string_view key, const fs::path& file) {
    YETO_TRY(ask(
        bridge_, "put",
        {{"url", url_}, {"key", key}, {"path", fs::absolute(file).string()}, {"create", false}}));
    return Unit{};
  }
  Status remove(std::string_view key) {
    YETO_TRY(ask(bridge_, "delete", {{"url", url_}, {"key", key}}));
    return Unit{};
  }

 private:
  std::string url_;
  bridge::Bridge bridge_;
};

// What Yeto has uploaded below a URL before. It replaces and removes nothing else.
struct Earlier {
  std::string manifest;  // of an upload that broke off, or else of the finished one
  bool is_finished = true;
  std::set<std::string, std::less<>> files;
};

Result<Earlier> earlier_upload(const Json& found, const std::string& url) {
  Earlier out;
  for (const std::string_view key : {kManifestName, kUnfinishedName}) {
    if (!found.contains(key)) {
      continue;
    }
    YETO_ASSIGN(const auto store, store::open_store(url));
    YETO_ASSIGN(const Bytes bytes, store->get(key, kMaxManifestBytes));
    out.manifest.assign(bytes.begin(), bytes.end());
    out.is_finished = key == kManifestName;
    out.files.emplace(key);
    out.files.emplace(kSignatureName);
    const Manifest manifest = manifest_from_json(out.manifest, "").value_or(Manifest{});
    for (const auto& [name, file] : manifest.files) {
      out.files.insert(name);
    }
  }
  return out;
}

// An upload that broke off may be done again.
Status check_free(const Json& found, const Earlier& earlier, const std::string& url) {
  for (const auto& [name, bytes] : found.items()) {
    if (earlier.is_finished || !earlier.files.contains(name)) {
      return fail(ErrorCode::kConflict, "the destination URL already contains objects", url,
                  "choose an empty prefix");
    }
  }
  return Unit{};
}

// A run that was resumed delivers once more, to the same place.
bool are_of_one_run(std::string_view a, std::string_view b) {
  const Result<Manifest> left = manifest_from_json(a, "");
  const Result<Manifest> right = manifest_from_json(b, "");
  return left && right && left->run.id && left->run.id == right->run.id;
}

Result<std::string> send_to_store(const fs::path& folder, const std::string& place) {
  Prefix prefix(place);
  YETO_ASSIGN(const Json before, prefix.list());
  YETO_ASSIGN(const Earlier earlier, earlier_upload(before, prefix.url()));
  YETO_ASSIGN(const std::string here, read_text_file(folder / kManifestName));
  if (earlier.is_finished && earlier.manifest == here) {
    return prefix.url();
  }
  if (!are_of_one_run(earlier.manifest, here)) {
    YETO_TRY(check_free(before, earlier, prefix.url()));
  }
  YETO_ASSIGN(const Sizes sent, sizes_of(folder));
  for (const auto& [name, bytes] : sent) {
    if (before.contains(name) && !earlier.files.contains(name)) {
      return fail(ErrorCode::kConflict,
                  strf("the upload would replace {}, which Yeto did not write", name), prefix.url(),
                  "move that object, or choose an empty prefix");
    }
  }
  const Files sent_before = missing_weights(folder);
  const Files there = manifest_from_json(earlier.manifest, "").value_or(Manifest{}).files;
  for (const auto& [name, file] : sent_before) {
    if (!there.contains(name) || there.at(name) != file || !before.contains(name)) {
      return fail(ErrorCode::kDamaged,
                  strf("the island's upload of {} is missing or was replaced", name), prefix.url(),
                  "deliver the run's checkpoint with yeto export");
    }
  }
  YETO_TRY(prefix.put(kUnfinishedName, folder / kManifestName));
  for (const auto& [name, bytes] : sent) {
    if (name != kManifestName && !sent_before.contains(name)) {
      YETO_TRY(prefix.put(name, folder / name));
    }
  }
  for (const auto& [name, bytes] : before.items()) {
    if (earlier.files.contains(name) && !sent.contains(name) && name != kUnfinishedName) {
      YETO_TRY(prefix.remove(name));
    }
  }
  // The manifest comes last: whoever finds it finds all.
  YETO_TRY(prefix.put(kManifestName, folder / kManifestName));
  YETO_ASSIGN(const Json after, prefix.list());
  YETO_TRY(compare(sent, after, prefix.url()));
  YETO_TRY(prefix.remove(kUnfinishedName));
  return prefix.url();
}

Status check_prefix(const std::string& place) {
  YETO_TRY(store::open_store(place));  // knows which URLs are none
  Prefix prefix(place);
  YETO_ASSIGN(const Json found, prefix.list());
  YETO_ASSIGN(const Earlier earlier, earlier_upload(found, prefix.url()));
  return check_free(found, earlier, prefix.url());
}

Status check_repository(const Repository& repository, const SendOptions& options,
                        const std::string& run_id) {
  bridge::Bridge hub({"hub", {}});
  YETO_TRY(ask(hub, "check_upload",
               {{"id", repository.id + "@" + repository.branch},
                {"public", options.is_public},
                {"replace", options.may_replace},
                {"run_id", run_id}}));
  return Unit{};
}

}  // namespace

bool is_on_hub(std::string_view place) { return repository_of(place).has_value(); }
bool is_remote(std::string_view place) { return is_on_hub(place) || store::is_store_url(place); }

Status check_remote(const std::string& place, const SendOptions& options,
                    const std::string& run_id) {
  if (const std::optional<Repository> repository = repository_of(place)) {
    if (std::count(repository->id.begin(), repository->id.end(), '/') != 1) {
      return fail(ErrorCode::kConfig, "the model repository name is invalid", place,
                  "write hf://org/name or hf://org/name@branch");
    }
    return check_repository(*repository, options, run_id);
  }
  return check_prefix(place);
}

Status reserve_repository(const std::string& place, const SendOptions& options,
                          std::uint64_t bytes) {
  if (const std::optional<Repository> repository = repository_of(place)) {
    bridge::Bridge hub({"hub", {}});
    YETO_TRY(ask(hub, "reserve",
                 {{"id", repository->id}, {"public", options.is_public}, {"size", bytes}}));
  }
  return Unit{};
}

Result<std::string> send(const fs::path& artifact, const std::string& place,
                         const SendOptions& options) {
  const std::optional<Repository> repository = repository_of(place);
  return repository ? send_to_hub(artifact, *repository, options) : send_to_store(artifact, place);
}

Status fetch_missing_weights(const fs::path& artifact, const std::string& url) {
  for (const auto& [name, file] : missing_weights(artifact)) {
    const fs::path object = fs::path(url) / name;
    YETO_ASSIGN(const auto objects, store::open_store(object.parent_path().string()));
    YETO_TRY(
        store::download_file(*objects, object.filename().string(), artifact / name, file.bytes));
    Manifest one;
    one.files[name] = file;
    if (Status whole = check_files(artifact, one, Depth::kBytes); !whole) {
      std::error_code problem;
      fs::remove(artifact / name, problem);
      return whole;
    }
  }
  return Unit{};
}

}  // namespace yeto::artifact
