// SPDX-License-Identifier: Apache-2.0
// A folder, a bucket or a repository that a flag or a record names. No other code examines the
// scheme of one, which tests/layering checks. Pure.
#pragma once

#include <string>
#include <string_view>

#include "yeto/base/result.h"

namespace yeto {

class Place {
 public:
  enum class Kind {
    kNone,    // The empty text.
    kPath,    // On one machine.
    kMount,   // file://, a folder that every machine has.
    kBucket,  // s3://, gs://, az://, and any scheme that is not listed here.
    kVolume,  // modal://, modal-volume:// and nebius-fs://
    kHub,     // hf:// and hub:
    kWeb,     // http:// and https://
    kMemory,  // memory://, which ends with its process.
  };
  // Whose credentials open it. kOss also takes those of S3.
  enum class Service { kNone, kS3, kOss, kGoogle, kAzure, kModal, kHub };

  Place() = default;
  explicit Place(std::string_view text);
  // For what a user has typed. The scheme becomes lower case. kConfig for a malformed URL.
  static Result<Place> parse(std::string_view text);
  // Also kConfig if it cannot take a result. A file:// URL becomes its path.
  static Result<Place> parse_output(std::string_view text);
  // The bucket `name` of "aws", "gcp" or "azure".
  static Place bucket_on(std::string_view cloud, std::string_view name);

  bool operator==(const Place&) const = default;
  explicit operator bool() const { return kind_ != Kind::kNone; }
  const std::string& text() const { return text_; }
  Kind kind() const { return kind_; }
  Service service() const { return service_; }
  bool is_bucket() const { return kind_ == Kind::kBucket; }
  bool is_hub() const { return kind_ == Kind::kHub; }
  bool is_folder() const { return kind_ == Kind::kPath || kind_ == Kind::kMount; }
  bool is_remote() const { return name_at_ > 0; }  // It has a scheme, which may be file://.
  bool is_url() const { return name_at_ > scheme_.size() + 1; }  // Likewise, but not hub:.
  bool is_absolute() const { return text_.starts_with('/'); }
  // Whether its contents stay when the run releases this machine, which has is_rented().
  bool outlives(const auto& machine) const { return is_remote() || !machine.is_rented(); }
  // Who bills its traffic: "aws", "gcp", "azure", "hf", or else its scheme. Empty for a folder.
  std::string cloud() const;
  // The cloud whose machines can mount this volume. Empty for any other place.
  std::string mounted_on() const;

  // The text after the scheme: a folder's path, "BUCKET/PREFIX" or "ORG/NAME".
  std::string name() const { return text_.substr(name_at_); }
  Place root() const;    // Its bucket.
  Place parent() const;  // None at the top of a bucket.
  Place without_last_slashes() const;
  Place operator/(std::string_view child) const;  // None stays none.
  // With a file:// URL for an absolute path, and hf:// for hub:.
  std::string url() const;

 private:
  std::string text_, scheme_;
  std::size_t name_at_ = 0;
  Kind kind_ = Kind::kNone;
  Service service_ = Service::kNone;
};

}  // namespace yeto
