// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/non_finite_json.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/quantized_checkpoint.h"
#include "yeto/weights/quantized_weight.h"

namespace yeto::weights {
namespace {

// A stored name with this ending belongs to the weight whose name has the other ending.
struct PartName {
  WeightFormat format;
  std::string_view stored;
  std::string_view weight = {};
};
constexpr PartName kPartNames[] = {
    {WeightFormat::kBitsAndBytes4, ".absmax"},
    {WeightFormat::kBitsAndBytes4, ".quant_map"},
    {WeightFormat::kBitsAndBytes4, ".nested_absmax"},
    {WeightFormat::kBitsAndBytes4, ".nested_quant_map"},
    {WeightFormat::kBitsAndBytes4, ".quant_state.bitsandbytes__nf4"},
    {WeightFormat::kBitsAndBytes4, ".quant_state.bitsandbytes__fp4"},
    {WeightFormat::kMxfp4, "_proj_blocks", "_proj"},
    {WeightFormat::kMxfp4, "_proj_scales", "_proj"},
    {WeightFormat::kFp8, "_scale_inv"},
    {WeightFormat::kFp8, ".weight_scale", ".weight"},
    {WeightFormat::kFp8, ".qscale_weight", ".weight"},
    {WeightFormat::kFp8, ".scale", ".weight"},
    // Only FP8 kernels use the scales of activations.
    {WeightFormat::kFp8, ".activation_scale", ".weight"},
    {WeightFormat::kFp8, ".input_scale", ".weight"},
    {WeightFormat::kFp8, "_proj_activation_scale", "_proj"},
};

std::uint64_t blocks_in(std::uint64_t size, std::uint64_t block) {
  return (size + block - 1) / block;
}

// Zero if `json` is not a size. A product of two cannot overflow.
std::uint64_t size_from(const Json& json) { return whole_number<std::uint32_t>(json).value_or(0); }

DType dtype_from_torch(std::string_view name) {
  if (name == "float32") {
    return DType::kF32;
  }
  return name == "float16" ? DType::kF16 : DType::kBf16;
}

// The block that divides `size` values among `scales`, or zero.
std::uint64_t fp8_block(std::uint64_t size, std::uint64_t scales, std::uint64_t configured) {
  if (configured > 0 && blocks_in(size, configured) == scales) {
    return configured;
  }
  return size % scales == 0 ? size / scales : 0;
}

// The stored tensors of one weight.
class WeightParts {
 public:
  WeightParts(const ModelFolder& stored, std::string name)
      : stored_(stored), name_(std::move(name)) {}

  // `dtype` is the model's.
  Result<QuantizedWeight> read(const Quantization& quantization, DType dtype) const {
    if (quantization.format == WeightFormat::kBitsAndBytes4) {
      return bitsandbytes();
    }
    return quantization.format == WeightFormat::kFp8 ? fp8(quantization, dtype) : mxfp4(dtype);
  }

 private:
  tl::unexpected<Error> damaged(std::string_view problem) const {
    return fail(ErrorCode::kModel,
                strf("the quantized weight {} cannot be read: {}", name_, problem),
                stored_.path().string(), "download the model again, or use its 16-bit version");
  }

  bool has(const char* suffix) const { return stored_.find(name_ + suffix) != nullptr; }

  Result<TensorRef> part(const char* suffix) const {
    const TensorRef* const tensor = stored_.find(name_ + suffix);
    if (tensor == nullptr || tensor->bytes().empty()) {
      return damaged(strf("{}{} is missing", name_, suffix));
    }
    return *tensor;
  }

  Result<TensorRef> part(const char* suffix, DType dtype, std::uint64_t count) const {
    YETO_ASSIGN(TensorRef tensor, part(suffix));
    if (tensor.info->dtype != dtype || value_count(*tensor.info) != count) {
      return damaged(strf("{} should have {} {} values, but has {} {} values", tensor.info->name,
                          count, dtype_name(dtype), value_count(*tensor.info),
                          dtype_name(tensor.info->dtype)));
    }
    return tensor;
  }

  Result<std::vector<float>> levels(const char* suffix, std::uint64_t count) const {
    YETO_ASSIGN(const TensorRef tensor, part(suffix, DType::kF32, count));
    std::vector<float> out(count);
    read_values(tensor, 0, out);
    return out;
  }

  Result<QuantizedWeight> bitsandbytes() const {
    const char* const fp4 = ".quant_state.bitsandbytes__fp4";
    YETO_ASSIGN(const TensorRef text, part(has(fp4) ? fp4 : ".quant_state.bitsandbytes__nf4"));
    const Json state = try_parse_json(std::string(text.bytes().begin(), text.bytes().end()));
    TensorInfo info{name_, dtype_from_torch(text_in(state, "dtype")), {}};
    for (const Json& size : member(state, "shape")) {
      info.shape.push_back(size_from(size));
    }
    const std::uint64_t block = size_from(member(state, "blocksize"));
    YETO_ASSIGN(const TensorRef codes, part(""));  // bnb_4bit_quant_storage may be any type.
    if (info.shape.size() != 2 || block == 0 ||
        blocks_in(value_count(info), 2) != codes.bytes().size()) {
      return damaged("its quant_state does not describe a matrix of this size");
    }
    YETO_ASSIGN(const std::vector<float> value_levels, levels(".quant_map", 16));
    const BlockCodes values{codes, value_levels, block};
    const std::uint64_t blocks = blocks_in(value_count(info), block);
    const std::uint64_t group = size_from(member(state, "nested_blocksize"));
    const std::optional<double> offset = number_in(state, "nested_offset");
    if (group == 0 || !offset) {
      YETO_ASSIGN(const TensorRef scales, part(".absmax", DType::kF32, blocks));
      return QuantizedWeight{info, BitsAndBytesLayout{values, scales}};
    }
    YETO_ASSIGN(const TensorRef scale_codes, part(".absmax", DType::kU8, blocks));
    YETO_ASSIGN(const std::vector<float> scale_levels, levels(".nested_quant_map", 256));
    YETO_ASSIGN(const TensorRef scales,
                part(".nested_absmax", DType::kF32, blocks_in(blocks, group)));
    const BlockCodes nested{scale_codes, scale_levels, group};
    return QuantizedWeight{info,
                           BitsAndBytesLayout{values, scales, nested, static_cast<float>(*offset)}};
  }

  Result<QuantizedWeight> mxfp4(DType dtype) const {
    constexpr std::uint64_t kBlock = Mxfp4Layout::kBlock;
    YETO_ASSIGN(const TensorRef codes, part("_blocks"));
    const std::vector<std::uint64_t>& shape = codes.info->shape;
    if (codes.info->dtype != DType::kU8 || shape.size() != 4 || shape[3] != kBlock / 2) {
      return damaged("its blocks are not bytes of the shape [experts, outputs, blocks, 16]");
    }
    const TensorInfo info{name_, dtype, {shape[0], shape[2] * kBlock, shape[1]}};
    YETO_ASSIGN(const TensorRef exponents, part("_scales", DType::kU8, value_count(info) / kBlock));
    return QuantizedWeight{info, Mxfp4Layout{codes, exponents}};
  }

  Result<TensorRef> fp8_scales() const {
    const WeightParts layer(stored_, name_.substr(0, name_.rfind('.')));
    for (const char* suffix : {".scale", ".qscale_weight"}) {
      if (name_.ends_with(".weight") && layer.has(suffix)) {
        return layer.part(suffix);
      }
    }
    return part(has("_scale") ? "_scale" : "_scale_inv");
  }

  Result<QuantizedWeight> fp8(const Quantization& quantization, DType dtype) const {
    YETO_ASSIGN(const TensorRef codes, part(""));
    YETO_ASSIGN(const TensorRef scales, fp8_scales());
    const std::vector<std::uint64_t>& shape = codes.info->shape;
    if (codes.info->dtype != DType::kF8E4m3 || shape.size() < 2 ||
        (!is_weight_dtype(scales.info->dtype) && scales.info->dtype != DType::kU8)) {
      return damaged("it is not an F8_E4M3 matrix with U8, 16-bit or 32-bit scales");
    }
    std::vector<std::uint64_t> grid = scales.info->shape;
    grid.resize(shape.size(), 1);  // The scale of a whole matrix has no rows and columns.
    const Fp8Layout layout{codes, scales,
                           fp8_block(shape.end()[-2], grid.end()[-2], quantization.block[0]),
                           fp8_block(shape.back(), grid.back(), quantization.block[1])};
    if (layout.block_rows == 0 || layout.block_columns == 0 ||
        tensor_bytes(scales.info->dtype, grid) != scales.bytes().size() ||
        !std::equal(shape.begin(), shape.end() - 2, grid.begin())) {
      return damaged("the shape of its scales does not fit weight_block_size in config.json");
    }
    return QuantizedWeight{{name_, dtype, shape}, layout};
  }

  const ModelFolder& stored_;
  const std::string name_;
};

std::string name_without_part(WeightFormat format, std::string_view stored,
                              const std::set<std::string>& all) {
  if (stored.ends_with(".scale") &&
      !all.contains(strf("{}.weight", stored.substr(0, stored.rfind('.'))))) {
    return std::string(stored);  // A parameter of a norm or a router.
  }
  for (const PartName& part : kPartNames) {
    if (part.format == format && stored.ends_with(part.stored)) {
      stored.remove_suffix(part.stored.size());
      return strf("{}{}", stored, part.weight);
    }
  }
  return std::string(stored);
}

// The fused weight that an expert's linear layer belongs to; any other name stays.
std::string fused_name(const std::string& name) {
  const std::string experts = ".feed_forward.experts.";
  for (const std::string_view list : {"gate_projs.", "up_projs.", "down_projs."}) {
    if (const std::size_t at = name.find(experts + std::string(list)); at != std::string::npos) {
      return name.substr(0, at) + experts + (list == "down_projs." ? "down_proj" : "gate_up_proj");
    }
  }
  return name;
}

TensorRef as_tensor(const SafetensorsFile& file, QuantizedWeight weight) {
  const auto shared = std::make_shared<const QuantizedWeight>(std::move(weight));
  return {file, &shared->info, shared};
}

// `layers` are all that belong to the weight `name`, in any order.
Result<TensorRef> fuse_experts(const std::string& name, const std::vector<TensorRef>& layers) {
  const std::string module = name.substr(0, name.rfind('.'));
  const std::vector<std::string> lists = name.ends_with("down_proj")
                                             ? std::vector<std::string>{"down_projs"}
                                             : std::vector<std::string>{"gate_projs", "up_projs"};
  const TensorInfo& first = *layers.front().info;
  const std::uint64_t experts = blocks_in(layers.size(), lists.size());
  LinearExpertsLayout layout;
  for (std::uint64_t expert = 0; expert < experts; ++expert) {
    for (const std::string& list : lists) {
      const std::string wanted = strf("{}.{}.{}.weight", module, list, expert);
      const auto layer = std::ranges::find_if(
          layers, [&](const TensorRef& one) { return one.info->name == wanted; });
      if (layer == layers.end() || first.shape.size() != 2 || layer->info->shape != first.shape ||
          !is_weight_dtype(layer->info->dtype)) {
        return fail(ErrorCode::kModel,
                    strf("{} is missing, or differs in shape from the other experts", wanted), "",
                    "download the model again");
      }
      layout.matrices.push_back(*layer);
    }
  }
  const TensorInfo info{
      name, first.dtype, {experts, first.shape[1], lists.size() * first.shape[0]}};
  return as_tensor(layers.front().file, {info, std::move(layout)});
}

Result<std::vector<TensorRef>> with_fused_experts(const std::vector<TensorRef>& tensors) {
  std::vector<TensorRef> out;
  std::map<std::string, std::vector<TensorRef>> experts;
  for (const TensorRef& tensor : tensors) {
    const std::string name = fused_name(tensor.info->name);
    (name == tensor.info->name ? out : experts[name]).push_back(tensor);
  }
  for (const auto& [name, layers] : experts) {
    YETO_ASSIGN(TensorRef fused, fuse_experts(name, layers));
    out.push_back(std::move(fused));
  }
  return out;
}

}  // namespace

std::vector<std::string> dequantized_names(WeightFormat format, std::vector<std::string> stored) {
  if (format != WeightFormat::kPlain) {
    const std::set<std::string> all(stored.begin(), stored.end());
    for (std::string& name : stored) {
      name = fused_name(name_without_part(format, name, all));
    }
  }
  return stored;
}

Result<std::vector<TensorRef>> dequantized_tensors(const ModelFolder& stored) {
  const std::string text =
      quote_non_finite(read_json_text(stored.path() / "config.json").value_or(""));
  const Quantization quantization = read_quantization(text).value_or(Quantization{});
  if (quantization.format == WeightFormat::kPlain) {
    return stored.tensors();
  }
  const Json config = try_parse_json(text);
  const DType dtype =
      dtype_from_torch(text_in(config, config.contains("dtype") ? "dtype" : "torch_dtype"));
  std::set<std::string> all;
  for (const TensorRef& tensor : stored.tensors()) {
    all.insert(tensor.info->name);
  }
  std::map<std::string, std::vector<TensorRef>> by_weight;
  for (const TensorRef& tensor : stored.tensors()) {
    by_weight[name_without_part(quantization.format, tensor.info->name, all)].push_back(tensor);
  }
  std::vector<TensorRef> out;
  for (const auto& [name, parts] : by_weight) {
    const TensorInfo& info = *parts.front().info;
    const bool has_codes =
        info.dtype == DType::kF8E4m3 || (name.ends_with(".weight") && dtype_bytes(info.dtype) == 1);
    if (parts.size() == 1 && info.name == name && !has_codes) {
      out.push_back(parts.front());
      continue;
    }
    YETO_ASSIGN(QuantizedWeight weight, WeightParts(stored, name).read(quantization, dtype));
    out.push_back(as_tensor(parts.front().file, std::move(weight)));
  }
  return with_fused_experts(out);
}

}  // namespace yeto::weights
