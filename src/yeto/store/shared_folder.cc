// SPDX-License-Identifier: Apache-2.0
#include "yeto/store/shared_folder.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <chrono>
#include <future>
#include <thread>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/store/key.h"

namespace yeto::store {
namespace {

namespace fs = std::filesystem;

constexpr std::uint64_t kSlowestBytesPerSecond = 2'000'000;

Result<std::uint64_t> bytes_in(const fs::path& path) {
  std::error_code error;
  const std::uint64_t size = fs::file_size(path, error);
  if (error == std::errc::no_such_file_or_directory) {
    return fail(ErrorCode::kNotFound, "file does not exist", path.string());
  }
  if (error) {
    return fail(io_error("cannot read file", path.string(), error.value()));
  }
  return size;
}

Status copy_whole(const fs::path& from, const fs::path& to) {
  const fs::path folder = fs::absolute(to).parent_path();
  const fs::path part = folder / strf(".{}.{:016x}.tmp", to.filename().string(), random_u64());
  std::error_code error;
  fs::copy_file(from, part, error);
  const FileHandle file(::open(part.c_str(), O_RDONLY | O_CLOEXEC));
  if (error || !file || ::fsync(file.get()) != 0 || ::rename(part.c_str(), to.c_str()) != 0) {
    const int cause = error ? error.value() : errno;
    ::unlink(part.c_str());
    return fail(io_error("cannot copy file", to.string(), cause));
  }
  return sync_directory(folder);
}

}  // namespace

template <class T>
Result<T> SharedFolder::call(std::uint64_t bytes, std::function<Result<T>()> work) const {
  if (*hung_ <= 0) {
    std::packaged_task<Result<T>()> task(std::move(work));
    std::future<Result<T>> result = task.get_future();
    const auto is_over = std::make_shared<std::atomic<bool>>(false);  // finished or given up
    std::thread thread([run = std::move(task), is_over, hung = hung_]() mutable {
      run();
      if (is_over->exchange(true)) {
        --*hung;
      }
    });
    const Nanos limit = timeout_ + (static_cast<Nanos>(bytes / kSlowestBytesPerSecond) * kSecond);
    if (result.wait_for(std::chrono::nanoseconds(limit)) == std::future_status::ready ||
        is_over->exchange(true)) {
      thread.join();
      return result.get();
    }
    ++*hung_;
    thread.detach();
  }
  return fail(ErrorCode::kTimeout, "the store's folder does not answer", path_.string(),
              "check the mount and its file server");
}

Result<std::shared_ptr<SharedFolder>> SharedFolder::open(const fs::path& path, Nanos timeout,
                                                         const LocalFolder::BeforeStep& before) {
  std::shared_ptr<SharedFolder> store(new SharedFolder(path, timeout));
  const auto make = [path, before] { return LocalFolder::open(path, before); };
  YETO_ASSIGN(store->folder_, store->call<std::shared_ptr<LocalFolder>>(0, make));
  return store;
}

Result<bool> SharedFolder::put_bytes(std::string_view key, Bytes bytes, PutMode mode) const {
  const std::uint64_t size = bytes.size();
  return call<bool>(size,
                    [folder = folder_, name = std::string(key), blob = std::move(bytes), mode] {
                      const ByteView whole(blob);
                      return folder->put(name, std::span(&whole, 1), mode);
                    });
}

Result<bool> SharedFolder::put(std::string_view key, std::span<const ByteView> parts,
                               PutMode mode) {
  Bytes bytes;
  for (const ByteView part : parts) {
    bytes.insert(bytes.end(), part.begin(), part.end());
  }
  return put_bytes(key, std::move(bytes), mode);
}

Result<std::uint64_t> SharedFolder::size_of(std::string_view key, std::uint64_t max_bytes) const {
  YETO_TRY(check_key(key));
  const auto measure = [path = path_ / key] { return bytes_in(path); };
  YETO_ASSIGN(const std::uint64_t size, call<std::uint64_t>(0, measure));
  if (size > max_bytes) {
    return fail(too_large((path_ / key).string(), size, max_bytes));
  }
  return size;
}

Result<Bytes> SharedFolder::get(std::string_view key, std::uint64_t max_bytes) const {
  YETO_ASSIGN(const std::uint64_t size, size_of(key, max_bytes));
  return call<Bytes>(size, [folder = folder_, name = std::string(key), max_bytes] {
    return folder->get(name, max_bytes);
  });
}

Status SharedFolder::upload(std::string_view key, const fs::path& path, std::uint64_t) {
  YETO_TRY(check_key(key));
  YETO_ASSIGN(const std::uint64_t size, bytes_in(path));
  return call<Unit>(size, [path, to = path_ / key] { return copy_whole(path, to); });
}

Status SharedFolder::download(std::string_view key, const fs::path& path,
                              std::uint64_t max_bytes) const {
  YETO_ASSIGN(const std::uint64_t size, size_of(key, max_bytes));
  return call<Unit>(size, [from = path_ / key, path] { return copy_whole(from, path); });
}

Result<std::vector<std::string>> SharedFolder::list() const {
  return call<std::vector<std::string>>(0, [folder = folder_] { return folder->list(); });
}

Status SharedFolder::remove(std::string_view key) {
  return call<Unit>(0,
                    [folder = folder_, name = std::string(key)] { return folder->remove(name); });
}

Status SharedFolder::remove_unfinished() {
  return call<Unit>(0, [folder = folder_] { return folder->remove_unfinished(); });
}

}  // namespace yeto::store
