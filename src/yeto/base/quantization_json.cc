// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/non_finite_json.h"
#include "yeto/base/quantization.h"

namespace yeto {
namespace {

// `quant_method`, with the variant where the method alone does not tell the format.
std::string quantization_method(const Json& config, const Json& settings) {
  std::string method = text_in(settings, "quant_method");
  const auto is_set = [&](const char* key) { return member(settings, key) == Json(true); };
  if (is_set("load_in_8bit")) {
    return "bitsandbytes 8-bit";
  }
  if (method.empty() && is_set("load_in_4bit")) {
    return "bitsandbytes";
  }
  if (method.empty() && config.contains("quantization")) {
    return "MLX";
  }
  if (const std::string algorithm = text_in(settings, "quant_algo"); !algorithm.empty()) {
    return strf("{} {}", method.empty() ? "modelopt" : method, algorithm);
  }
  const std::string type = text_in(config, "model_type");
  // These have other tensors under the same name of a method.
  if ((method == "fp8" && type == "deepseek_v4") || (method == "mxfp4" && type != "gpt_oss")) {
    return strf("{} in the layout of {}", method, type);
  }
  return method.empty() ? "a quantization_config without a quant_method" : method;
}

}  // namespace

std::string_view weight_format_name(WeightFormat format) {
  switch (format) {
    case WeightFormat::kBitsAndBytes4:
      return "bitsandbytes 4-bit";
    case WeightFormat::kMxfp4:
      return "MXFP4";
    case WeightFormat::kFp8:
      return "FP8";
    case WeightFormat::kPlain:
      break;
  }
  return "";
}

Result<WeightFormat> weight_format_of(std::string_view method) {
  if (method == "bitsandbytes") {
    return WeightFormat::kBitsAndBytes4;
  }
  if (method == "mxfp4") {
    return WeightFormat::kMxfp4;
  }
  if (method == "fp8") {
    return WeightFormat::kFp8;
  }
  return fail(ErrorCode::kModel,
              strf("the model is quantized in an unsupported format: {}", method), "",
              "use its 16-bit version, or one in bitsandbytes 4-bit, FP8 or gpt-oss's MXFP4");
}

Result<Quantization> read_quantization(std::string_view config_json) {
  const Json config = try_parse_json(quote_non_finite(config_json));
  Json settings = member(config, "quantization_config");
  if (settings.is_null()) {
    settings = member(member(config, "text_config"), "quantization_config");
  }
  Quantization out;
  if (settings.is_null()) {
    return out;
  }
  YETO_ASSIGN(out.format, weight_format_of(quantization_method(config, settings)));
  out.double_quantization = member(settings, "bnb_4bit_use_double_quant") == Json(true);
  if (const Json block = member(settings, "weight_block_size");
      block.is_array() && block.size() == 2) {
    out.block = {whole_number<std::uint32_t>(block[0]).value_or(0),
                 whole_number<std::uint32_t>(block[1]).value_or(0)};
  }
  for (const char* key : {"llm_int8_skip_modules", "modules_to_not_convert"}) {
    for (const Json& name : member(settings, key)) {
      if (name.is_string()) {
        out.skipped.push_back(name.get<std::string>());
      }
    }
  }
  return out;
}

}  // namespace yeto
