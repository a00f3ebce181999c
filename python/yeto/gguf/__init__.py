# SPDX-License-Identifier: Apache-2.0
"""`yeto merge --gguf`: converts a merged model with the user's llama.cpp, and checks the result."""
