// SPDX-License-Identifier: Apache-2.0
#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <thread>
#include <utility>

#include "yeto/base/file_lock.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/home.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/base/place.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/rows/folder_files.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/remote.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

constexpr std::uint64_t kPartBytes = std::uint64_t{64} << 20;
constexpr int kTries = 3;
constexpr int kChangesMax = 3;

std::string name_of(std::string_view text) { return hex(sha256(as_bytes_view(text))); }

std::uint64_t number_at(const Json& object, const char* name) {
  return whole_number<std::uint64_t>(member(object, name)).value_or(0);
}

Json list_at(const Json& object, const char* name) {
  const Json& list = member(object, name);
  return list.is_array() ? list : Json::array();
}

bool is_commit(std::string_view revision) {
  return revision.size() == 40 && from_hex(revision).has_value();
}

// Not kTimeout: a call's limit leaves the SDK the time for its own tries.
bool may_pass(ErrorCode code) {
  return code == ErrorCode::kUnreachable || code == ErrorCode::kClosed || code == ErrorCode::kIo;
}

bool has_size(const fs::path& path, std::uint64_t bytes) {
  std::error_code error;
  return fs::file_size(path, error) == bytes && !error;
}

// The files that a listing of a Hub data set names, if all lie where it says.
bool take_hub_files(const Json& listing, Source& source) {
  source.files.clear();
  for (const Json& entry : list_at(listing, "files")) {
    const fs::path path = text_in(entry, "path");
    Result<SourceFile> file = file_named(path, text_in(entry, "name"));
    if (!file || !has_size(path, number_at(entry, "bytes"))) {
      return false;
    }
    source.files.push_back(std::move(*file));
  }
  source.revision = text_in(listing, "commit");
  source.split = text_in(listing, "split");
  Split split{source.split, {}, {}, {}};
  for (const Json& entry : list_at(listing, "left_out")) {
    (text_in(entry, "split").empty() ? split.unassigned : split.other_splits)
        .push_back(text_in(entry, "name"));
  }
  note_split(split, source);
  for (const Json& name : list_at(listing, "guessed")) {
    split.chosen.push_back(name.get<std::string>());
  }
  if (!split.chosen.empty()) {
    refuse_guessed_split(split, source);
  }
  return !source.files.empty();
}

}  // namespace

bool is_object_url(std::string_view place) {
  // The bridge knows the schemes. Local files are named by path, so that nodes get a copy.
  return Place(place).is_url() && !Place(place).is_folder();
}

bool is_hub_id(std::string_view place) {
  const Place source(place);
  const bool named = source.is_hub() && !source.is_url();
  place.remove_prefix(named ? place.size() - source.name().size() : 0);
  const std::string_view id = place.substr(0, place.find('@'));
  const auto slashes = std::count(id.begin(), id.end(), '/');
  const auto known = [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '-' ||
           c == '_' || c == '.' || c == '/';
  };
  return std::all_of(id.begin(), id.end(), known) && !id.empty() && id.front() != '/' &&
         id.back() != '/' && (slashes == 1 || (named && slashes == 0));
}

Remote::Remote(fs::path cache, RemoteCommands commands)
    : cache_(std::move(cache)),
      hub_({"hub", std::move(commands.hub)}),
      store_({"store", std::move(commands.store)}),
      look_timeout_(commands.look_timeout) {}

// The SDKs try again by themselves; this is for a network that was away for longer.
Result<std::string> Remote::call(bridge::Bridge& bridge, const char* method,
                                 const std::string& params, Nanos timeout) {
  for (int tried = 1;; ++tried) {
    Result<std::string> reply = bridge.call(method, params, timeout);
    if (reply || tried == kTries || !may_pass(reply.error().code) ||
        bridge::CancelScope::is_cancelled()) {
      return reply;
    }
    log(LogLevel::kWarn, "data", "{} ({}); trying again", reply.error().what, reply.error().where);
    std::this_thread::sleep_for(std::chrono::seconds(tried));
  }
}

// ---- Hub
// -----------------------------------------------------------------------------------------

Status Remote::find_hub(Source& source, const std::string& revision) {
  std::string id = Place(source.word.place).name();
  const std::size_t at = id.find('@');
  std::string wanted = at == std::string::npos ? revision : id.substr(at + 1);
  if (at != std::string::npos && !revision.empty() && revision != wanted) {
    return fail(ErrorCode::kConflict, "@REV and --data-revision differ", source.word.text,
                "give one of them");
  }
  id.resize(std::min(at, id.size()));
  const std::string config = source.word.config.value_or("");
  const std::string split = source.word.split.value_or("");
  const auto record_of = [&](const std::string& commit) {
    const std::string key = Json{id, commit, config, split}.dump() + source.word.files.value_or("");
    return cache_ / "hub" / (name_of(key) + ".tree.json");
  };
  source.kind = SourceKind::kHub;
  if (is_commit(wanted)) {
    const Result<std::string> known = read_text_file(record_of(wanted));
    if (known && take_hub_files(try_parse_json(*known), source)) {
      return Unit{};
    }
  }
  Json request{{"id", id}, {"revision", wanted}, {"config", config}, {"split", split}};
  if (source.word.files) {
    request["patterns"] = *source.word.files;
  }
  YETO_ASSIGN(const std::string text, call(hub_, "resolve", request.dump()));
  Json listing = try_parse_json(text);
  const std::string commit = text_in(listing, "commit");
  std::vector<std::string> names;
  for (const Json& entry : list_at(listing, "files")) {
    names.push_back(text_in(entry, "name"));
  }
  YETO_TRY(data_files_of(names, source.word.text));
  for (Json& entry : listing["files"]) {
    const std::string name = text_in(entry, "name");
    const Json params{{"id", id}, {"commit", commit}, {"name", name}};
    YETO_ASSIGN(const std::string fetched, call(hub_, "fetch", params.dump()));
    entry = try_parse_json(fetched);
    entry["name"] = strf("{}/{}", id, name);
  }
  if (!is_commit(commit) || !take_hub_files(listing, source)) {
    return fail(ErrorCode::kProtocol, "the Python helper process returned an incomplete response",
                source.word.text);
  }
  YETO_TRY(create_private_folders(cache_ / "hub"));
  return write_file_atomic(record_of(commit), listing.dump());
}

// ---- object stores
// -------------------------------------------------------------------------------

Status Remote::find_objects(Source& source) {
  std::string url = source.word.place;
  source.kind = SourceKind::kObject;
  if (Place(url).cloud() == "modal-volume") {
    return fail(ErrorCode::kNotInBuild, "this build does not read Modal volumes", source.word.text,
                "copy the files to this machine or to an object store");
  }
  const bool is_listed = data_suffix(url).empty() || has_glob(url);
  if (source.word.config || (!is_listed && source.word.split.value_or("train") != "train")) {
    return fail(ErrorCode::kConflict, "a URL cannot have a config, nor a single file a split",
                source.word.text, "pass the URL of that split's files");
  }
  std::vector<Object> objects;
  if (is_listed) {
    YETO_ASSIGN(objects, list_objects(source));
  } else {
    YETO_ASSIGN(Object object, look_at(url));
    objects.push_back(std::move(object));
  }
  for (Object& object : objects) {
    YETO_ASSIGN(const fs::path path, download(object));
    YETO_ASSIGN(SourceFile file, file_named(path, object.url()));
    file.tag = object.tag;
    source.files.push_back(std::move(file));
  }
  return Unit{};
}

Result<fs::path> Remote::fetch_object(const std::string& url) {
  YETO_ASSIGN(Object object, look_at(url));
  return download(object);
}

Status Remote::put_object(const std::string& url, const fs::path& file, bool replace) {
  const Result<Object> there = look_at(url);
  if (!there && there.error().code != ErrorCode::kNotFound) {
    return fail(there.error());
  }
  if (there && !replace) {
    return Unit{};
  }
  const std::size_t slash = url.rfind('/');
  // Not "create": that is a single request, which stores limit to a few gigabytes.
  const Json params{{"url", url.substr(0, slash)},
                    {"key", url.substr(slash + 1)},
                    {"path", fs::absolute(file).string()},
                    {"create", false}};
  YETO_TRY(call(store_, "put", params.dump()));
  return Unit{};
}

Result<Remote::Object> Remote::look_at(const std::string& url) {
  const std::size_t slash = url.rfind('/');
  Object object{url.substr(0, slash), url.substr(slash + 1), 0, ""};
  YETO_ASSIGN(
      const std::string text,
      call(store_, "head", Json{{"url", object.store}, {"key", object.key}}.dump(), look_timeout_));
  const Json found = try_parse_json(text);
  object.bytes = number_at(found, "bytes");
  object.tag = text_in(found, "tag");
  return object;
}

Result<std::vector<Remote::Object>> Remote::list_objects(Source& source) {
  const std::string& url = source.word.place;
  if (Place(url).kind() == Place::Kind::kWeb) {
    return fail(ErrorCode::kConfig, "the files of an https:// URL cannot be listed", url,
                strf("pass the URL of one file with a supported extension: {}", kSuffixes));
  }
  // What is asked for is the folder above the first pattern.
  std::string folder = url.substr(0, url.rfind('/', url.find_first_of("*?[")));
  const std::string pattern = has_glob(url) ? url.substr(folder.size() + 1) : "**";
  folder = Place(has_glob(url) ? folder : url).without_last_slashes().text();
  YETO_ASSIGN(const std::string text, call(store_, "list_below", Json{{"url", folder}}.dump()));
  std::vector<Object> found;
  FolderListing listing;
  for (const Json& entry : list_at(try_parse_json(text), "objects")) {
    const std::string name = text_in(entry, "name");
    if (matches_glob(pattern, name)) {
      listing.names.push_back(name);
      listing.bytes[name] = number_at(entry, "bytes");
      found.push_back({folder, name, number_at(entry, "bytes"), text_in(entry, "tag")});
    }
  }
  YETO_ASSIGN(const std::vector<std::string> names, has_glob(url)
                                                        ? choose_in_pattern(listing.names, source)
                                                        : choose_in_folder(listing, source));
  std::erase_if(found, [&](const Object& object) {
    return std::find(names.begin(), names.end(), object.key) == names.end();
  });
  if (found.empty()) {
    return fail(ErrorCode::kNotFound, "no object matches the pattern", url);
  }
  std::sort(found.begin(), found.end(),
            [](const Object& a, const Object& b) { return a.key < b.key; });
  return found;
}

Result<fs::path> Remote::download(Object& object) {
  make_private(cache_);
  for (const char* folder : {"files", "seen", "parts"}) {
    YETO_TRY(create_private_folders(cache_ / folder));
  }
  // Processes take turns. Mostly they want the same, and whoever comes second finds it.
  YETO_ASSIGN(const FileLock lock, FileLock::take(cache_ / "lock", FileLock::kForever));
  for (int changes = 0; changes < kChangesMax; ++changes) {
    const std::string name = name_of(Json{object.url(), object.tag, object.bytes}.dump());
    const Result<std::string> known = read_text_file(cache_ / "seen" / name);
    if (known && !object.tag.empty() && has_size(cache_ / "files" / *known, object.bytes)) {
      return cache_ / "files" / *known;
    }
    const fs::path part = cache_ / "parts" / name;
    YETO_ASSIGN(const bool whole, download_parts(object, part));
    if (whole) {
      return publish(part, cache_ / "seen" / name);
    }
    ::unlink(part.c_str());
    YETO_ASSIGN(object, look_at(object.url()));
  }
  return fail(ErrorCode::kData, "the object kept changing while it was downloaded", object.url(),
              "try again when nothing is writing to it");
}

Result<fs::path> Remote::publish(const fs::path& part, const fs::path& seen) const {
  YETO_ASSIGN(const Sha256 digest, sha256_file(part));
  fs::path file = cache_ / "files" / hex(digest);
  if (::rename(part.c_str(), file.c_str()) != 0) {
    return fail(io_error("cannot move the download into place", file.string(), errno));
  }
  YETO_TRY(write_file_atomic(seen, hex(digest)));
  return file;
}

// False if the object is no longer the one that was looked at. Continues a part that a killed
// process left; without an entity tag nobody knows what that was a part of.
Result<bool> Remote::download_parts(const Object& object, const fs::path& part) {
  const FileHandle file(::open(part.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0644));
  std::error_code error;
  std::uint64_t have = fs::file_size(part, error);
  if (object.tag.empty() || have > object.bytes) {
    fs::resize_file(part, 0, error);
    have = 0;
  }
  if (!file || error) {
    return fail(io_error("cannot write the download", part.string(), file ? error.value() : errno));
  }
  while (have < object.bytes) {
    const std::uint64_t end = std::min(have + kPartBytes, object.bytes);
    const Json params{{"url", object.store}, {"key", object.key}, {"path", part.string()},
                      {"begin", have},       {"end", end},        {"tag", object.tag}};
    YETO_ASSIGN(const std::string text, call(store_, "get_part", params.dump()));
    if (!try_parse_json(text).value("same", false)) {
      return false;
    }
    have = end;
  }
  return has_size(part, object.bytes);
}

}  // namespace yeto::data
