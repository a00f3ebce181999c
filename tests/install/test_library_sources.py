# SPDX-License-Identifier: Apache-2.0
"""Every entry of cmake/Dependencies.cmake builds from real sources, served on loopback.

The sources are those of Debian 13. Some are the pinned files, byte for byte. Debian has repacked
the others, or has another version, so a copy of the table gets their digests.
"""

import hashlib
import json
import re
import shutil
import subprocess
import zlib
from pathlib import Path

import pytest
import xxhash
from library_project import build_and_run, configure, serve
from shared.paths import ROOT

from yeto import wheel

pytestmark = pytest.mark.release(reason="compiles OpenSSL and four more libraries")
PROGRAM = """#define FMT_HEADER_ONLY
#define PCRE2_CODE_UNIT_WIDTH 8
#include <fmt/format.h>
#include <openssl/evp.h>
#include <openssl/ssl.h>
#include <pcre2.h>
#include <xxhash.h>
#include <yaml-cpp/yaml.h>
#include <zlib.h>
#include <zstd.h>

#include <Eigen/Core>
#include <asio/buffer.hpp>
#include <nlohmann/json.hpp>
#include <tl/expected.hpp>

int main() {
  std::uint32_t has_jit = 0;
  pcre2_config(PCRE2_CONFIG_JIT, &has_jit);
  const nlohmann::json results = {
      {"asio", asio::buffer("abc", 3).size()},
      {"eigen", Eigen::Vector2d(3, 4).norm()},
      {"expected", tl::expected<int, char>(1).value()},
      {"key", EVP_PKEY_Q_keygen(nullptr, nullptr, "ED25519") != nullptr},
      {"pcre2_jit", has_jit},
      {"tls", SSL_CTX_new(TLS_method()) != nullptr},
      {"xxhash", XXH3_64bits("abc", 3)},
      {"yaml", YAML::Load("a: 7")["a"].as<int>()},
      {"zlib", crc32(0, reinterpret_cast<const Bytef*>("abc"), 3)},
      {"zstd", ZSTD_createDStream() != nullptr}};
  fmt::print("{}", results.dump());
}
"""
PROJECT = """cmake_minimum_required(VERSION 3.24)
include(cmake/Packages.cmake)
project(example C CXX)
set(CMAKE_CXX_STANDARD 20)
include(cmake/Dependencies.cmake)
include(cmake/Portable.cmake)
add_executable(program all_libraries.cc)
foreach(name IN LISTS YETO_BUNDLED)
  target_link_libraries(program PRIVATE yeto::dep::${name})
  file(COPY ${YETO_${name}_LICENSES} DESTINATION licenses/${name})
endforeach()
yeto_link_portably(program)
"""


def apt_for_sources(folder):
    """An apt-get command that keeps its state in `folder`, and uses this machine's mirror."""
    query = ["apt-get", "indextargets", "--format=$(REPO_URI)", "Label: Debian"]
    mirror = subprocess.check_output(query, text=True).split()[0]
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (folder / "lists/partial").mkdir(parents=True)
    (folder / "sources.list").write_text(f"deb-src [signed-by={keyring}] {mirror} trixie main\n")
    apt = ["apt-get", "-qq", f"-oDir::Etc::sourcelist={folder}/sources.list"]
    apt += ["-oDir::Etc::sourceparts=-", f"-oDir::State::lists={folder}/lists"]
    apt += [f"-oDir::Cache={folder}", "-oDir::State::status=/dev/null"]
    subprocess.run([*apt, "update"], check=True)
    return apt


def debian_files(apt, name, package, folder):
    """One file for each URL of the entry, with the layout of the pinned one."""
    unpacked = folder / "top" / name
    unpacked.mkdir(parents=True)
    subprocess.run([*apt, "source", "--download-only", package], cwd=folder, check=True)
    (archive,) = (path for path in folder.glob("*.orig.tar.*") if path.suffix != ".asc")
    if name not in ("asio", "zlib", "chartjs"):
        return [archive]
    subprocess.run(["tar", "-xf", archive, "--strip-components=1", "-C", unpacked], check=True)
    if name == "asio":
        return [Path(shutil.make_archive(folder / "nested", "gztar", folder, "top"))]
    if name == "zlib":  # Debian removes a file for Windows that the CMake project lists.
        (unpacked / "win32").mkdir()
        (unpacked / "win32/zlib1.rc").touch()
        return [Path(shutil.make_archive(folder / "whole", "gztar", unpacked.parent, name))]
    return [Path("/usr/share/javascript/chart.js/chart.min.js"), unpacked / "LICENSE.md"]


def test_all_libraries_build_from_their_sources_into_a_portable_program(tmp_path):
    shutil.copytree(ROOT / "cmake", tmp_path / "cmake")
    (tmp_path / "all_libraries.cc").write_text(PROGRAM)
    (tmp_path / "CMakeLists.txt").write_text(PROJECT)
    table = (ROOT / "cmake/Dependencies.cmake").read_text()
    entries = re.findall(r"yeto_library\((\w+) [^)]*APT (\S+)([^)]*)\)", table)
    apt = apt_for_sources(tmp_path / "apt")
    replaced = set()
    for name, package, rest in entries:
        files = debian_files(apt, name, package, tmp_path / "apt" / name)
        pins = re.findall(r"URL (\S+)\s+SHA256 (\w+)", rest)
        for file, (url, pinned) in zip(files, pins, strict=True):
            shutil.copy(file, tmp_path / Path(url).name)
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            if digest != pinned:
                replaced.add(name)
                table = table.replace(pinned, digest)
    assert not replaced & {"expected", "json", "xxhash", "eigen", "pcre2", "chartjs"}
    (tmp_path / "cmake/Dependencies.cmake").write_text(table)

    with serve(tmp_path) as url:
        done = configure(tmp_path, tmp_path, url, "-DYETO_STATIC_RUNTIME=ON", "-DSKBUILD=2")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("into the build folder") == len(entries)
    assert json.loads(build_and_run(tmp_path)) == {
        "asio": 3, "eigen": 5, "expected": 1, "key": True, "pcre2_jit": 1, "tls": True, "yaml": 7,
        "xxhash": xxhash.xxh3_64_intdigest(b"abc"), "zlib": zlib.crc32(b"abc"), "zstd": True,
    }  # fmt: skip
    licensed = {path.parent.name for path in tmp_path.glob("build/licenses/*/*")}
    assert licensed == {name for name, _, _ in entries}
    program = (tmp_path / "build/program").read_bytes()
    assert wheel.platform_tag([program]).startswith("manylinux_2_28_")
