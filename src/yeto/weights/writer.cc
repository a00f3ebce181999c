// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <set>

#include "yeto/base/format.h"
#include "yeto/store/object_store.h"
#include "yeto/weights/json_text.h"
#include "yeto/weights/safetensors.h"

namespace yeto::weights {
namespace {

constexpr std::string_view kReservedName = "__metadata__";
constexpr std::size_t kAlignment = 8;  // of the data section

// Order of the file: large elements first, so that all stay aligned; then dtype and name.
bool before(const TensorInfo& a, const TensorInfo& b) {
  const std::uint64_t bytes_a = dtype_bytes(a.dtype);
  const std::uint64_t bytes_b = dtype_bytes(b.dtype);
  return bytes_a != bytes_b   ? bytes_a > bytes_b
         : a.dtype != b.dtype ? a.dtype < b.dtype
                              : a.name < b.name;
}

std::string metadata_json(const Metadata& metadata) {
  std::string out = json_text::quoted(kReservedName) + ":{";
  for (const auto& [key, value] : metadata) {
    out += strf("{}{}:{}", out.back() == '{' ? "" : ",", json_text::quoted(key),
                json_text::quoted(value));
  }
  return out + "}";
}

std::string tensor_json(const TensorInfo& tensor) {
  std::string shape;
  for (const std::uint64_t dimension : tensor.shape) {
    shape += strf("{}{}", shape.empty() ? "" : ",", dimension);
  }
  return strf("{}:{{\"dtype\":\"{}\",\"shape\":[{}],\"data_offsets\":[{},{}]}}",
              json_text::quoted(tensor.name), dtype_name(tensor.dtype), shape, tensor.begin,
              tensor.end);
}

}  // namespace

std::uint64_t tensor_bytes(DType dtype, std::span<const std::uint64_t> shape) {
  std::uint64_t bytes = dtype_bytes(dtype);
  for (const std::uint64_t dimension : shape) {
    bytes *= dimension;
  }
  return bytes;
}

std::uint64_t FileParts::bytes() const {
  std::uint64_t sum = head.size();
  for (const ByteView part : tensors) {
    sum += part.size();
  }
  return sum;
}

Result<FileHead> layout_head(std::vector<TensorInfo> tensors, const Metadata& metadata) {
  std::sort(tensors.begin(), tensors.end(), before);
  std::set<std::string_view> names{kReservedName};
  std::string json = "{";
  if (!metadata.empty()) {
    json += metadata_json(metadata);
  }
  std::uint64_t begin = 0;
  for (TensorInfo& tensor : tensors) {
    if (!names.insert(tensor.name).second) {
      return fail(ErrorCode::kInternal, "a tensor name is duplicated or reserved",
                  strf("tensor {}", tensor.name));
    }
    tensor.begin = begin;
    tensor.end = begin + tensor_bytes(tensor.dtype, tensor.shape);
    begin = tensor.end;
    json += strf("{}{}", json.size() == 1 ? "" : ",", tensor_json(tensor));
  }
  json += "}";
  json.resize((json.size() + kAlignment - 1) / kAlignment * kAlignment, ' ');
  if (json.size() > kMaxHeaderBytes) {
    return fail(ErrorCode::kInternal, strf("the header would have {} bytes", json.size()),
                "safetensors");
  }
  FileHead head;
  ByteWriter writer(head.bytes);
  writer.number(static_cast<std::uint64_t>(json.size()));
  writer.raw(as_bytes_view(json));
  head.tensors = std::move(tensors);
  return head;
}

Result<FileParts> layout_file(std::span<const TensorOut> tensors, const Metadata& metadata) {
  std::vector<TensorInfo> infos;
  std::map<std::string_view, ByteView> bytes;
  for (const TensorOut& tensor : tensors) {
    if (tensor_bytes(tensor.dtype, tensor.shape) != tensor.bytes.size()) {
      return fail(ErrorCode::kInternal,
                  strf("a tensor of {} bytes was given {} bytes",
                       tensor_bytes(tensor.dtype, tensor.shape), tensor.bytes.size()),
                  strf("tensor {}", tensor.name));
    }
    infos.push_back({tensor.name, tensor.dtype, tensor.shape});
    bytes[tensor.name] = tensor.bytes;
  }
  YETO_ASSIGN(FileHead head, layout_head(std::move(infos), metadata));
  FileParts parts;
  parts.head = std::move(head.bytes);
  for (const TensorInfo& tensor : head.tensors) {
    parts.tensors.push_back(bytes.at(tensor.name));
  }
  return parts;
}

Status write_safetensors(const std::filesystem::path& path, std::span<const TensorOut> tensors,
                         const Metadata& metadata) {
  YETO_ASSIGN(const FileParts file, layout_file(tensors, metadata));
  const std::filesystem::path folder = path.has_parent_path() ? path.parent_path() : ".";
  YETO_ASSIGN(const std::shared_ptr<store::LocalFolder> store, store::LocalFolder::open(folder));
  std::vector<ByteView> parts{file.head};
  parts.insert(parts.end(), file.tensors.begin(), file.tensors.end());
  YETO_TRY(store->put(path.filename().string(), parts, store::PutMode::kReplace));
  return Unit{};
}

}  // namespace yeto::weights
