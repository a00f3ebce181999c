// SPDX-License-Identifier: Apache-2.0
#include "yeto/merge/optimizer.h"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <cstring>

#include "yeto/base/format.h"
#include "yeto/merge/muon.h"
#include "yeto/merge/pushes.h"
#include "yeto/tensor/image.h"
#include "yeto/tensor/kernels.h"

namespace yeto::merge {
namespace {

struct MuonMatrix {
  std::uint32_t tensor = 0;
  std::uint64_t offset = 0;
  std::size_t values = 0;
  std::size_t columns = 0;
  std::size_t interleaved = 1;  // So many matrices have their values in turn.
};

Result<std::vector<MuonMatrix>> muon_matrices(const Layout& layout, const OptimizerRule& rule) {
  std::vector<MuonMatrix> out;
  for (const Piece& piece : layout.fragments[0].pieces) {
    if (!rule.tensors[piece.tensor].muon) {
      continue;
    }
    const TensorSpec& tensor = layout.tensors[piece.tensor];
    if (tensor.shape.size() < 2 || piece.count != tensor.values()) {
      return fail(ErrorCode::kData, "Muon needs whole matrices", tensor.name);
    }
    const TensorRule& own = rule.tensors[piece.tensor];
    const std::size_t height = tensor.shape[tensor.shape.size() - 2];
    const std::size_t width = tensor.shape.back();
    const std::size_t rows = own.expert_rows > 0 ? own.expert_rows : height;
    const std::size_t columns = own.expert_columns > 0 ? own.expert_columns : width;
    if (height % rows != 0 || width % columns != 0) {
      return fail(ErrorCode::kData, "the experts' rank does not divide the matrix", tensor.name);
    }
    const std::size_t values = rows * width;
    for (std::uint64_t first = 0; first < piece.count; first += values) {
      out.push_back({piece.tensor, piece.offset + first, values, columns, width / columns});
    }
  }
  return out;
}

void muon_update_each(std::span<float> values, const MuonMatrix& matrix) {
  if (matrix.interleaved == 1) {
    muon_update(values, matrix.columns);
    return;
  }
  std::vector<float> one(values.size() / matrix.interleaved);
  for (std::size_t first = 0; first < matrix.interleaved; ++first) {
    for (std::size_t i = 0; i < one.size(); ++i) {
      one[i] = values[first + i * matrix.interleaved];
    }
    muon_update(one, matrix.columns);
    for (std::size_t i = 0; i < one.size(); ++i) {
      values[first + i * matrix.interleaved] = one[i];
    }
  }
}

// The two passes of a step. They need no memory of their own: the summed gradient waits in the
// new values, and Muon's look-ahead weights wait in the new variance, which Muon does not use.
class StepPasses {
 public:
  StepPasses(const OptimizerRule& rule, const Inputs& in, const Outputs& out)
      : rule_(rule), in_(in), out_(out) {
    const auto step = static_cast<double>(rule.step);
    adam_.one_minus_beta1 = static_cast<float>(1 - rule.beta1);
    adam_.epsilon = static_cast<float>(rule.epsilon);
    adam_.beta2 = static_cast<float>(rule.beta2);
    adam_.one_minus_beta2 = static_cast<float>(1 - rule.beta2);
    adam_.step_size = static_cast<float>(rule.lr / (1 - std::pow(rule.beta1, step)));
    adam_.root_correction = static_cast<float>(1 / std::sqrt(1 - std::pow(rule.beta2, step)));
    adam_.look_ahead = static_cast<float>(rule.look_ahead);
  }

  std::size_t parts() const { return (in_.values.size() + kPartValues - 1) / kPartValues; }
  std::uint64_t size_of(std::size_t part) const {
    return std::min<std::uint64_t>(kPartValues, in_.values.size() - part * kPartValues);
  }
  void scale_gradient(double factor) { adam_.gradient_scale = static_cast<float>(factor); }

  void muon(const MuonMatrix& matrix) const {
    const AdamStep step = step_at(matrix.tensor, matrix.offset);
    const auto lr = static_cast<float>(rule_.lr);
    const std::span<float> update(step.new_values, matrix.values);
    const std::span<float> ahead(step.new_variance, matrix.values);
    for (std::size_t i = 0; i < matrix.values; ++i) {
      const float g = update[i] * step.gradient_scale;
      const float m = step.momentum[i] + step.one_minus_beta1 * (g - step.momentum[i]);
      ahead[i] = step.new_momentum[i] = m;
      update[i] = m + step.one_minus_beta1 * (g - m);
    }
    muon_update_each(update, matrix);
    if (step.look_ahead > 0) {
      muon_update_each(ahead, matrix);
    }
    for (std::size_t i = 0; i < matrix.values; ++i) {
      step.new_values[i] = step.values[i] * step.decay - lr * update[i];
      ahead[i] = step.new_values[i] - step.look_ahead * lr * ahead[i];
    }
  }

  // AdamW, and the image of all tensors while they are in cache. True if all is finite.
  bool update_and_publish(std::size_t part) const {
    const std::vector<Piece>& pieces = in_.layout->fragments[0].pieces;
    auto piece =
        std::upper_bound(pieces.begin(), pieces.end(), part * kPartValues,
                         [](std::uint64_t at, const Piece& next) { return at < next.offset; }) -
        1;
    bool finite = true;
    each_tile(part * kPartValues, size_of(part), [&](std::uint64_t first, std::size_t count) {
      alignas(64) float ahead[kTile];
      for (std::uint64_t at = first; at < first + count;) {
        const std::uint64_t piece_end = piece->offset + piece->count;
        const std::uint64_t end = std::min<std::uint64_t>(first + count, piece_end);
        finite = update_range(piece->tensor, at, {ahead + (at - first), end - at}) && finite;
        piece += end == piece_end ? 1 : 0;
        at = end;
      }
      finite = publish(first, {ahead, count}) && finite;
    });
    return finite;
  }

 private:
  AdamStep step_at(std::uint32_t tensor, std::uint64_t at) const {
    AdamStep step = adam_;
    step.values = in_.values.data() + at;
    step.momentum = in_.momentum.data() + at;
    step.variance = in_.variance.data() + at;
    step.new_values = out_.values.data() + at;
    step.new_momentum = out_.momentum.data() + at;
    step.new_variance = out_.variance.data() + at;
    step.decay = static_cast<float>(1 - rule_.lr * rule_.tensors[tensor].weight_decay);
    return step;
  }

  bool update_range(std::uint32_t tensor, std::uint64_t at, std::span<float> ahead) const {
    if (!rule_.tensors[tensor].muon) {
      return kernels().adamw(step_at(tensor, at), ahead.data(), ahead.size());
    }
    std::copy_n(out_.variance.data() + at, ahead.size(), ahead.data());
    std::fill_n(out_.variance.data() + at, ahead.size(), 0.0F);
    Lanes squares{};
    kernels().squares_f32(squares.data(), ahead.data(), ahead.size());
    return std::isfinite(fold(squares));
  }

  bool publish(std::uint64_t first, std::span<const float> ahead) const {
    std::uint8_t* const image = out_.image.data() + image_bytes(out_.codec, first);
    if (is_quantized(out_.codec)) {
      return encode_change(out_, first, ahead);
    }
    if (out_.codec == CodecId::kBf16) {
      return kernels().encode_bf16(ahead.data(), reinterpret_cast<std::uint16_t*>(image),
                                   ahead.size());
    }
    std::memcpy(image, ahead.data(), ahead.size_bytes());
    return true;
  }

  const OptimizerRule& rule_;
  const Inputs& in_;
  const Outputs& out_;
  AdamStep adam_;
};

}  // namespace

Result<StepOutcome> optimizer_step(const OptimizerRule& rule, const Inputs& in, const Outputs& out,
                                   const RunParts& run, const RangeDone& on_done) {
  const Layout& layout = *in.layout;
  if (layout.fragments.size() != 1 || layout.tensors.size() != rule.tensors.size()) {
    return fail(ErrorCode::kData,
                strf("the optimizer needs {} tensors in one fragment, but the layout has {} in {}",
                     rule.tensors.size(), layout.tensors.size(), layout.fragments.size()));
  }
  if (in.pushes.empty()) {
    return fail(ErrorCode::kData, "a step needs at least one push", "merge");
  }
  YETO_TRY(check_buffers(in, out, 2));
  YETO_ASSIGN(const std::vector<MuonMatrix> matrices, muon_matrices(layout, rule));
  StepPasses passes(rule, in, out);
  const double norm = rule.sum_norm / rule.denominator;
  std::atomic<bool> finite = std::isfinite(norm);
  if (finite) {
    passes.scale_gradient((norm > rule.clip ? rule.clip / norm : 1.0) / rule.denominator);
    run(matrices.size(), [&](std::size_t matrix) { passes.muon(matrices[matrix]); });
    run(passes.parts(), [&](std::size_t part) {
      if (passes.update_and_publish(part)) {
        on_done(part * kPartValues, passes.size_of(part));
      } else {
        finite = false;
      }
    });
  }
  return StepOutcome{finite, norm, shares(WeightRule::kTokens, in.pushes)};
}

}  // namespace yeto::merge
