// SPDX-License-Identifier: Apache-2.0
// A store in memory in which a write may become visible late. It also serves as a worker's disk.
#pragma once

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "yeto/rl/buffer/poller.h"

namespace yeto::rl::sim {

class MemoryStore {
 public:
  // A put or delete is seen from `now + delay` on, and not before earlier ones of its key.
  Result<Reply> carry_out(const Request& request, Nanos now, Nanos delay = 0) {
    Folder& folder = folders_[request.folder];
    if (request.kind == Request::Kind::kPut || request.kind == Request::Kind::kDelete) {
      const bool is_put = request.kind == Request::Kind::kPut;
      folder.pending.push_back(
          {now + delay, request.key, is_put ? std::optional(request.content) : std::nullopt});
    }
    folder.apply(now);
    Reply reply;
    if (request.kind == Request::Kind::kList) {
      reply.keys = keys(request.folder);
    } else if (request.kind == Request::Kind::kGet) {
      const auto found = folder.objects.find(request.key);
      if (found == folder.objects.end()) {
        return fail(ErrorCode::kNotFound, "there is no such object", request.key);
      }
      reply.content = found->second;
    }
    return reply;
  }

  // What is visible, for checks and for damage.
  std::map<std::string, Bytes>& objects(std::string_view folder) {
    return folders_[folder].objects;
  }
  std::vector<std::string> keys(std::string_view folder) {
    std::vector<std::string> all;
    for (const auto& [key, content] : objects(folder)) {
      all.push_back(key);
    }
    return all;
  }
  void finish_writes() {
    for (auto& [name, folder] : folders_) {
      folder.apply(INT64_MAX);
    }
  }

 private:
  struct Write {
    Nanos visible_at = 0;
    std::string key;
    std::optional<Bytes> content;
  };
  struct Folder {
    std::map<std::string, Bytes> objects;
    std::vector<Write> pending;

    void apply(Nanos now) {
      std::vector<Write> later;
      for (Write& write : pending) {
        if (write.visible_at > now || std::ranges::count(later, write.key, &Write::key) > 0) {
          later.push_back(std::move(write));
        } else if (write.content) {
          objects[write.key] = std::move(*write.content);
        } else {
          objects.erase(write.key);
        }
      }
      pending = std::move(later);
    }
  };
  std::map<std::string_view, Folder> folders_;
};

}  // namespace yeto::rl::sim
