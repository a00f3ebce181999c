// SPDX-License-Identifier: Apache-2.0
// SharedFolder: a LocalFolder whose calls have deadlines, because it may be a network mount. A call
// into a hung mount cannot be interrupted, so each runs in a thread that is given up at its
// deadline (kTimeout). It may still take effect later; until it ends, other calls fail at once.
#pragma once

#include <atomic>

#include "yeto/store/object_store.h"

namespace yeto::store {

class SharedFolder final : public ObjectStore {
 public:
  // Makes the folder if missing. A call gets `timeout`, and a second more for every 2 MB.
  static Result<std::shared_ptr<SharedFolder>> open(const std::filesystem::path& path,
                                                    Nanos timeout = 120 * kSecond,
                                                    const LocalFolder::BeforeStep& before = {});

  using ObjectStore::put;
  Result<bool> put(std::string_view key, std::span<const ByteView> parts, PutMode mode) override;
  Result<Bytes> get(std::string_view key, std::uint64_t max_bytes) const override;
  Result<std::vector<std::string>> list() const override;
  Status remove(std::string_view key) override;
  Status remove_unfinished() override;
  std::string place() const override { return folder_->place(); }
  Status upload(std::string_view key, const std::filesystem::path& path,
                std::uint64_t max_bytes) override;
  Status download(std::string_view key, const std::filesystem::path& path,
                  std::uint64_t max_bytes) const override;

 private:
  SharedFolder(std::filesystem::path path, Nanos timeout)
      : path_(std::move(path)), timeout_(timeout) {}
  // `work` must own all that it uses.
  template <class T>
  Result<T> call(std::uint64_t bytes, std::function<Result<T>()> work) const;
  Result<bool> put_bytes(std::string_view key, Bytes bytes, PutMode mode) const;
  Result<std::uint64_t> size_of(std::string_view key, std::uint64_t max_bytes) const;

  const std::filesystem::path path_;
  const Nanos timeout_;
  std::shared_ptr<LocalFolder> folder_;
  const std::shared_ptr<std::atomic<int>> hung_ = std::make_shared<std::atomic<int>>(0);
};

}  // namespace yeto::store
