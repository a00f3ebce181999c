// SPDX-License-Identifier: Apache-2.0
// LoneIsland (--exchange none): the one island has its own optimizer, and the syncer only keeps its
// state. A state is absolute, so the one with the higher step wins. Its weights arrive first, and
// count without the rest: see CutUpload.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "yeto/sync/core/exchange.h"
#include "yeto/sync/core/run_recipe.h"
#include "yeto/sync/core/upload_rate.h"

namespace yeto::sync {

class LoneIsland final : public Exchange {
 public:
  explicit LoneIsland(const ExchangeArguments& args) : Exchange(args), recipe_(options_, rows_) {}

  void restore(const CoreState& saved) override;
  CoreState state() const override;
  bool wants_checkpoint() const override;
  std::optional<wire::Refused> refusal(const wire::Hello& hello) const override;
  void on_join(const Admission& admission, const wire::Hello& hello) override;
  void forget_connection(ConnId conn, bool ask_now) override;
  void on_offer(const OfferArrived& event, Member& member) override;
  std::optional<Exclusion> on_message(Member& member, const wire::Message& message) override;
  std::optional<Exclusion> on_event(const Event& event) override;
  void on_layout() override { require_one_fragment(); }
  void on_reset() override { recipe_.forget(); }
  void advance() override;
  void send_updates() override;
  void describe(CoreStatus& status, Nanos now) const override;
  bool has_weights(Seat) const override { return model_.initialised; }

 private:
  // A piece of the stored state that the island has asked for.
  struct Download {
    ConnId conn = 0;
    wire::Offer piece;
    BufferId buffer = 0;
    std::uint64_t ticket = 0;  // 0 while the piece is being read.
  };

  bool counts_merged_tokens() const override { return true; }
  bool has_trained_enough() const override {
    return recipe_.is_complete(model_.global_step, accounts_.ledger.merged) || has_last_weights();
  }
  std::uint64_t part_values() const;
  bool has_last_weights() const;
  bool has_saved_last_weights() const;
  bool must_save_weights() const;
  std::optional<Exclusion> take_recipe(Member& member, const wire::Recipe& recipe);
  std::string piece_objection(const wire::Offer& piece) const;
  void count_piece_bytes(ConnId conn, std::uint64_t arrived);
  void piece_arrived(const TransferArrived& event);
  std::optional<Exclusion> piece_loaded(const StateLoaded& event);
  void commit_state(Seat seat, const wire::IslandState& state);
  wire::Received received_from(const Member& member) const;
  void start_download(ConnId conn, const wire::Fetch& fetch);
  void piece_read(const StateRead& event);
  void end_download();
  void end_after_last_state();

  RunRecipe recipe_;
  bool has_state_ = false;
  std::vector<std::uint8_t> note_;
  Nanos wanted_at_ = 0;
  Nanos awaited_until_ = 0;  // For the last state of an island that has become silent.
  Uploads<Upload> incoming_;
  std::map<JobId, Upload> loading_;
  std::optional<Upload> last_piece_;  // Of the newest upload.
  UploadRate rate_;
  ConnId upload_conn_ = 0;
  std::uint8_t upload_parts_ = 3;
  std::uint64_t piece_bytes_ = 0;  // What has been counted of the piece that is arriving.
  std::optional<Download> download_;
  std::optional<std::pair<ConnId, wire::Fetch>> request_;  // Waits for that download to end.
  std::optional<std::pair<ConnId, wire::Stored>> told_;
};

}  // namespace yeto::sync
