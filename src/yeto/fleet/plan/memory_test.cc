// SPDX-License-Identifier: Apache-2.0
// Goal: the memory of a card. Method: models whose figures were worked
// out by hand from the formulas.
#include "yeto/fleet/plan/memory.h"

#include <gtest/gtest.h>

#include <string>

#include "yeto/base/format.h"
#include "yeto/fleet/plan/calibration.h"
#include "yeto/fleet/plan/quantized_base.h"

namespace yeto::fleet {
namespace {

constexpr double kCard = 0.95 * 80 * kGb;

// Llama 3.1 with 8 and with 70 billion parameters.
ModelShape llama(int layers, int hidden, int heads, int ff) {
  return read_model_shape(strf(R"({{"model_type": "llama", "num_hidden_layers": {},
      "hidden_size": {}, "num_attention_heads": {}, "num_key_value_heads": 8, "head_dim": 128,
      "intermediate_size": {}, "vocab_size": 128256, "tie_word_embeddings": false}})",
                               layers, hidden, heads, ff))
      .value();
}
const ModelShape k8b = llama(32, 4096, 32, 14336);
const ModelShape k70b = llama(80, 8192, 64, 28672);

double gb(const ModelShape& model, const TrainShape& train) {
  return estimate_memory(model, train).total_bytes() / kGb;
}

TEST(Memory, WhatCannotBeReadSaysWhy) {
  EXPECT_EQ(read_model_shape("[]").error().code, ErrorCode::kModel);
  EXPECT_EQ(read_model_shape(R"({"model_type": "llama", "hidden_size": 0})").error().code,
            ErrorCode::kModel);
  EXPECT_EQ(read_model_shape(R"({"model_type": "mamba"})").error().code, ErrorCode::kNotInBuild);
  EXPECT_EQ(read_model_shape(R"({"model_type": "llama", "quantization_config": {}})").error().what,
            "the model is quantized in an unsupported format: a quantization_config without a "
            "quant_method");
}

// M-5
TEST(Memory, OfAnAdapterAndOfFullTuning) {
  TrainShape train;
  EXPECT_NEAR(trained_values(k8b, train) / 1e6, 41.94, 0.01);
  EXPECT_EQ(estimate_memory(k8b, train).terms.at(3).bytes, 2048.0 * 32 * 184'672);
  EXPECT_NEAR(gb(k8b, train), 35.1, 0.05);
  const TrainShape wide{.f32_adapter = true};
  EXPECT_EQ(estimate_memory(k8b, wide).terms.at(3).bytes, 2048.0 * 32 * (184'672 + 155'648));
  EXPECT_NEAR(gb(k8b, wide), 45.9, 0.05);
  train.checkpointing = true;
  EXPECT_NEAR(gb(k8b, train), 23.3, 0.05);
  TrainShape chunked = train;
  chunked.loss_chunk_bytes = 256 << 20;
  EXPECT_NEAR(gb(k8b, chunked), 20.8, 0.05);
  TrainShape nf4 = train;
  nf4.nf4 = true;
  EXPECT_NEAR(gb(k8b, nf4), 12.4, 0.05);
  EXPECT_NEAR(gb(k70b, nf4), 54.9, 0.05);
  train.sharded = true;
  train.cards = 8;
  EXPECT_NEAR(gb(k70b, train), 41.55, 0.05);
  train.full = true;
  EXPECT_NEAR(gb(k8b, train), 28.9, 0.05);
}

// M-4
TEST(Memory, OnlyAParameterCountGivesACoarseRule) {
  ModelShape model;
  model.parameters = model.active = 8e9;
  // 16 GB of weights, 2 more and the activations are 92 % of what 95 % must hold.
  EXPECT_NEAR(gb(model, {.cards = 8}), (18 + 12.29) * 0.95 / 0.92, 0.01);
  const TrainShape lean{.checkpointing = true, .sharded = true, .cards = 8};
  EXPECT_NEAR(gb(model, lean), (4 + 1.23) * 0.95 / 0.92, 0.01);
  EXPECT_TRUE(fit(model, {.seq_len = 32768}, {.checkpointing = true}, kCard).fits);
  model.parameters = 35e9;
  EXPECT_LT(gb(model, {.nf4 = true}), gb(model, {}));
  EXPECT_EQ(gb(model, {.nf4 = true, .nf4_experts = false}), gb(model, {}));
}

// M-1, M-3
TEST(Memory, WhatMakesItFitIsFoundInOrder) {
  const TrainShape train;
  const Freedom any{true, true, 4};
  const Fitted small = fit(k8b, train, any, kCard);
  EXPECT_TRUE(small.fits && !small.train.checkpointing && !small.train.sharded);
  EXPECT_EQ(small.train.micro_batch, 3);
  const Fitted tight = fit(k8b, train, any, 0.4 * kCard);
  EXPECT_TRUE(tight.fits && tight.train.checkpointing && !tight.train.sharded);
  EXPECT_EQ(tight.train.micro_batch, 2);
  TrainShape eight = train;
  eight.cards = 8;
  const Fitted large = fit(k70b, eight, any, kCard);
  EXPECT_TRUE(large.fits && large.train.checkpointing && large.train.sharded);
  EXPECT_FALSE(fit(k70b, train, any, kCard).fits);
  EXPECT_FALSE(fit(k8b, train, {}, 0.4 * kCard).fits) << "nothing may be chosen";
}

TEST(Memory, OnlyAsManyLayersAreRecomputedAsNecessary) {
  EXPECT_FALSE(with_fewest_recomputed(k8b, {}, kCard).checkpointing);
  EXPECT_EQ(recomputed_layers(k8b, with_fewest_recomputed(k8b, {}, kGb)), 32);
  TrainShape train = with_fewest_recomputed(k8b, {}, 30 * kGb);
  EXPECT_LE(gb(k8b, train), 30);
  train.kept_layers += 1;
  EXPECT_GT(gb(k8b, train), 30);
}

TrainShape long_row(double tokens, std::string_view tiling, std::string_view offload) {
  return with_fewest_recomputed(
      k8b,
      {.loss_chunk_bytes = 1 << 28, .pass_tokens = tokens, .savings = Savings::of(tiling, offload)},
      kCard);
}

TEST(Memory, ALongRowIsTiledAndThenOffloadedOnlyAsNecessary) {
  const TrainShape recomputed = long_row(65536, "auto", "auto");
  EXPECT_FALSE(recomputed.savings.tiled);
  EXPECT_EQ(gb(k8b, recomputed), gb(k8b, long_row(65536, "off", "off")));

  const TrainShape tiled = long_row(120000, "auto", "auto");
  EXPECT_TRUE(tiled.savings.tiled);
  EXPECT_EQ(offloaded_bytes(k8b, tiled), 0);

  TrainShape offloaded = long_row(200000, "auto", "auto");
  EXPECT_LE(gb(k8b, offloaded), kCard / kGb);
  EXPECT_EQ(offloaded_bytes(k8b, offloaded), offloaded_layers(k8b, offloaded) * 200000 * 8192);
  offloaded.savings.offloaded_layers -= 1;
  EXPECT_GT(gb(k8b, offloaded), kCard / kGb);
  offloaded.pass_tokens = 2048;
  EXPECT_FALSE(with_fewest_recomputed(k8b, offloaded, kCard).savings.tiled);
}

TEST(Memory, TheIdleDenoiserIsParkedBeforeBlocksAreStreamed) {
  const ModelShape wan = model::read_denoiser_shape(
      R"({"family": "WanPipeline", "tokens": 33272, "parameters": 28.6e9, "active": 14.3e9,
          "layers": 40, "hidden": 5120, "block_linear": 28.1e9, "adapter_width": 9.6e6})");
  const auto on = [&](double usable_gb, std::string_view flag) {
    TrainShape train = {.seq_len = wan.sample_tokens, .savings = Savings::of("off", "auto", flag)};
    train.savings = with_fewest_streamed(wan, train, usable_gb * kGb, true);
    return with_fewest_recomputed(wan, train, usable_gb * kGb);
  };
  EXPECT_EQ(offloaded_weights(wan, on(134, "auto")).host_bytes, 0);
  EXPECT_DOUBLE_EQ(offloaded_weights(wan, on(76, "auto")).host_bytes, 56.2e9);
  EXPECT_EQ(on(76, "auto").savings.streamed_layers, 0);
  EXPECT_GT(on(45, "auto").savings.streamed_layers, 0);
  EXPECT_EQ(offloaded_bytes(wan, on(45, "auto")), 0);
  EXPECT_GT(offloaded_bytes(wan, on(22.8, "auto")), 0);
  EXPECT_LE(gb(wan, on(22.8, "auto")), 22.8);
  EXPECT_GT(gb(wan, on(45, "off")), 45);
}

TEST(Memory, FlagsOverrideTheSavings) {
  EXPECT_GT(gb(k8b, long_row(200000, "auto", "off")), kCard / kGb);
  EXPECT_FALSE(long_row(120000, "off", "auto").savings.tiled);
  EXPECT_TRUE(long_row(2048, "on", "auto").savings.tiled);
  const TrainShape train = long_row(65536, "auto", "on");
  EXPECT_GT(recomputed_layers(k8b, train), 0);
  EXPECT_EQ(offloaded_layers(k8b, train), recomputed_layers(k8b, train));
}

TEST(Memory, ALongEvaluationCountsBesideShortPasses) {
  const TrainShape train{.pass_tokens = 100, .evaluation_tokens = 32768};
  EXPECT_GT(gb(k8b, train), gb(k8b, {.pass_tokens = 100}) + 5);
}

TEST(Memory, M2KappaIsTheLargestOfTheLastTwentyWithinBounds) {
  const std::string key = calibration_key(k8b, {}, {"NVIDIA H100 80GB HBM3", "native"});
  std::string lines = "torn {\n[]\n{\"key\": 1}\n";
  const auto kappa_after = [&](int times, int measured) {
    for (int i = 0; i < times; ++i) {
      lines += strf(R"({{"key": "{}", "estimate": 100, "measured": {}}})", key, measured) + "\n";
    }
    return estimate_memory(k8b, Calibration(lines).applied(k8b, {}, {"h100", "native"})).kappa;
  };
  EXPECT_EQ(kappa_after(0, 0), 1);
  EXPECT_EQ(kappa_after(1, 10), 0.8);
  EXPECT_EQ(kappa_after(1, 300), 1.5);
  EXPECT_EQ(kappa_after(19, 110), 1.5);
  EXPECT_EQ(kappa_after(1, 90), 1.1);
  TrainShape train = Calibration(lines).applied(k8b, {}, {"h100", "native"});
  EXPECT_NEAR(gb(k8b, train), 34.2 * 1.1 + 0.9, 0.06);
  train.checkpointing = true;
  EXPECT_NEAR(gb(k8b, train), 23.3, 0.05) << "that was not measured";
}

}  // namespace
}  // namespace yeto::fleet
