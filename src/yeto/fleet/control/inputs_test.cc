// SPDX-License-Identifier: Apache-2.0
// Goal: a node gets what makes the model and nothing that should stay. Method: a folder of empty
// files.
#include "yeto/fleet/control/inputs.h"

#include <gtest/gtest.h>

#include "yeto/base/files.h"
#include "yeto/base/folder_testing.h"

namespace yeto::fleet {
namespace {

TEST(Inputs, AYetoignoreCannotTakeAwayWhatTheBasesDigestCovers) {
  const testing::TemporaryFolder model;
  for (const char* name : {"config.json", "model.safetensors", "notes.txt", "tokenizer.json"}) {
    ASSERT_TRUE(write_file_atomic(model.path() / name, ""));
  }
  ASSERT_TRUE(write_file_atomic(model.path() / ".yetoignore", "*\n"));
  const std::vector<std::string> line = {"--gpu=local:1xcpu", "--model=" + model.path().string()};
  const Result<std::vector<std::filesystem::path>> sent =
      input_files(config::parse_line(config::kLaunch, line).values);
  ASSERT_TRUE(sent) << sent.error().text();
  EXPECT_EQ(*sent, (std::vector{model.path() / "config.json", model.path() / "model.safetensors",
                                model.path() / "tokenizer.json"}));
}

TEST(Inputs, ADatasetConfigIsSentButNotATrainersOtherSettings) {
  const testing::TemporaryFolder data;
  ASSERT_TRUE(write_file_atomic(data.path() / "a.png", ""));
  ASSERT_TRUE(write_file_atomic(data.path() / "set.toml", "[[datasets]]\n"));
  ASSERT_TRUE(write_file_atomic(data.path() / "train.toml", "wandb_api_key = 'x'\n"));
  const std::vector<std::string> line = {"--model-kind=diffusion", "--model=org/name",
                                         "--data=" + data.path().string()};
  const auto sent = input_files(config::parse_line(config::kLaunch, line).values);
  ASSERT_TRUE(sent) << sent.error().text();
  EXPECT_EQ(*sent, (std::vector{data.path() / "a.png", data.path() / "set.toml"}));
}

TEST(Inputs, NamedChatTemplatesAreSent) {
  const testing::TemporaryFolder model;
  const std::filesystem::path folder = model.path() / "additional_chat_templates";
  std::filesystem::create_directory(folder);
  ASSERT_TRUE(write_file_atomic(folder / "tool_use.jinja", "{{ tools }}"));
  ASSERT_TRUE(write_file_atomic(folder / "notes.md", "text"));
  const std::vector<std::string> line = {"--gpu=local:1xcpu", "--model=" + model.path().string()};
  const auto sent = input_files(config::parse_line(config::kLaunch, line).values);
  ASSERT_TRUE(sent) << sent.error().text();
  EXPECT_EQ(*sent, std::vector{folder / "tool_use.jinja"});
}

}  // namespace
}  // namespace yeto::fleet
