// SPDX-License-Identifier: Apache-2.0
// The transfer of snapshots (store/transfer.h), over Python's own stores and ranks.
#include <nanobind/nanobind.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include "bindings.h"
#include "yeto/store/snapshots.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

using StoreKeys = std::vector<std::string>;

// Raises yeto.errors.YetoError. The caller need not hold the GIL.
template <class T>
T transferred(Result<T> result) {
  if (!result) {
    const nb::gil_scoped_acquire locked;
    const nb::object type = nb::module_::import_("yeto.errors").attr("YetoError");
    const Error& error = result.error();
    const nb::object raised = type(std::string(error_name(error.code)), error.what, error.where);
    PyErr_SetObject(type.ptr(), raised.ptr());
    throw nb::python_error();
  }
  return *std::move(result);
}

// A store of Python's. Writes are only recorded: a daemon thread makes them, and the process would
// abort if the interpreter ended that thread inside native code.
class PythonStore final : public store::ObjectStore {
 public:
  using Download = std::function<void(std::string key, std::string path, std::uint64_t max_bytes)>;
  using Write = std::tuple<std::string, std::string, std::string>;  // Action, key, path or text.

  explicit PythonStore(const StoreKeys& keys, Download download = {})
      : keys_(keys.begin(), keys.end()), download_(std::move(download)) {}
  const std::vector<Write>& writes() const { return writes_; }

  Result<bool> put(std::string_view key, std::span<const ByteView> parts, store::PutMode) override {
    std::string text;
    for (const ByteView part : parts) {
      text.append(part.begin(), part.end());
    }
    keys_.emplace(key);
    writes_.emplace_back("put", key, text);
    return true;
  }
  Status upload(std::string_view key, const std::filesystem::path& path, std::uint64_t) override {
    writes_.emplace_back("upload", key, path.string());
    return Unit{};
  }
  Status remove(std::string_view key) override {
    writes_.emplace_back("delete", key, "");
    return Unit{};
  }
  Status download(std::string_view key, const std::filesystem::path& path,
                  std::uint64_t max_bytes) const override {
    download_(std::string(key), path.string(), max_bytes);
    return Unit{};
  }
  Result<Bytes> get(std::string_view, std::uint64_t) const override {
    return fail(ErrorCode::kInternal, "objects of this store are only read into files");
  }
  Result<StoreKeys> list() const override { return StoreKeys(keys_.begin(), keys_.end()); }
  Status remove_unfinished() override { return Unit{}; }
  std::string place() const override { return "the snapshot store"; }

 private:
  std::set<std::string> keys_;
  const Download download_;
  std::vector<Write> writes_;
};

using ListedFiles = std::vector<std::tuple<std::string, std::uint64_t, std::string>>;

void receive_files(const ListedFiles& listed, const std::string& folder, const nb::callable& next) {
  const nb::gil_scoped_release unlocked;
  std::vector<store::FolderManifest::File> files;
  for (const auto& [name, bytes, digest] : listed) {
    files.push_back({name, bytes, digest});
  }
  const auto read = [&](std::uint64_t) {
    const nb::gil_scoped_acquire locked;
    const nb::bytes piece(next());
    return std::string(piece.c_str(), piece.size());
  };
  const store::StreamSource source(transferred(store::FolderManifest::of(".whole", "", files)),
                                   read);
  store::FolderTarget target(folder, folder + ".part", store::FolderTarget::Reuse::kNo);
  transferred(store::transfer(source, target));
}

}  // namespace

void bind_transfer(nb::module_& module) {
  module.def("snapshot_steps", [](const StoreKeys& keys) {
    return transferred(store::snapshot_steps(PythonStore(keys)));
  });
  module.def("plan_snapshot_upload",
             [](const std::string& folder, const StoreKeys& keys, std::size_t keep) {
               PythonStore objects(keys);
               transferred(store::upload_snapshot(objects, folder, keep));
               return objects.writes();
             });
  module.def("download_snapshot", [](const nb::bytes& manifest, const std::string& root,
                                     const PythonStore::Download& download) {
    const auto snapshot = transferred(store::parse_snapshot({manifest.c_str(), manifest.size()}));
    const PythonStore objects({}, download);
    const nb::gil_scoped_release unlocked;
    transferred(store::download_snapshot(objects, snapshot, root));
  });
  module.def("receive_files", &receive_files);
  module.def("replace_folder", [](const std::string& from, const std::string& to) {
    const nb::gil_scoped_release unlocked;
    transferred(store::replace_folder(from, to));
  });
}

}  // namespace yeto::python
