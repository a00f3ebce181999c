// SPDX-License-Identifier: Apache-2.0
// Remote: finds and downloads what data sets of the Hub and object stores consist of, by the
// bridge.
//
// Objects land in CACHE/files, named by their SHA-256; CACHE/seen says which content an entity tag
// of a URL stood for. Files of the Hub stay in the Hub's own cache, where other programs find them
// too; CACHE/hub says which files a commit has, so that a known commit needs no network. Two
// processes may share a cache. Not thread-safe.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "yeto/bridge/bridge.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

struct RemoteCommands {  // for tests; empty: python -m yeto.bridge …
  std::vector<std::string> hub;
  std::vector<std::string> store;
  Nanos look_timeout = 90 * kSecond;  // for an object's size and tag: finds a silent store early
};

class Remote {
 public:
  explicit Remote(std::filesystem::path cache, RemoteCommands commands = {});
  // org/name[@REV], or `revision`. Fills in files, commit and split.
  Status find_hub(Source& source, const std::string& revision);
  // A URL of one object, of a folder, or with a pattern. Fills in files and entity tags.
  Status find_objects(Source& source);

  // One object of any kind, fetched in ranges into CACHE/files; the caller may move it away.
  // kNotFound, and the store's errors.
  Result<std::filesystem::path> fetch_object(const std::string& url);
  // The file becomes the object, whole or not at all. One that is there stays, unless `replace`.
  Status put_object(const std::string& url, const std::filesystem::path& file, bool replace);

 private:
  struct Object {
    std::string store;  // URL of the folder it is in
    std::string key;
    std::uint64_t bytes = 0;
    std::string tag;
    std::string url() const { return store + "/" + key; }
  };
  Result<std::vector<Object>> list_objects(Source& source);
  Result<Object> look_at(const std::string& url);
  // `object` is then what was downloaded: it may have changed since it was looked at.
  Result<std::filesystem::path> download(Object& object);
  Result<bool> download_parts(const Object& object, const std::filesystem::path& part);
  Result<std::filesystem::path> publish(const std::filesystem::path& part,
                                        const std::filesystem::path& seen) const;
  // The SDKs have shorter limits of their own for a silent network.
  static constexpr Nanos kCallTimeout = 1800 * kSecond;
  Result<std::string> call(bridge::Bridge& bridge, const char* method, const std::string& params,
                           Nanos timeout = kCallTimeout);

  const std::filesystem::path cache_;
  bridge::Bridge hub_;
  bridge::Bridge store_;
  const Nanos look_timeout_;
};

// Whether the word begins with the scheme of an object store.
bool is_object_url(std::string_view place);
// Whether the word can be a data set of the Hub.
bool is_hub_id(std::string_view place);

}  // namespace yeto::data
