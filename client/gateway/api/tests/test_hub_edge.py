"""A public model is published in the cloud, mirrored, and loaded at the edge while the cloud is down."""

import math
import os
import signal
from pathlib import Path

import numpy as np
from conftest import Gateway, new_key, weft
from huggingface_hub import snapshot_download
from safetensors.numpy import load_file
from transformers import AutoConfig, AutoTokenizer

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
FILES = ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"]
SENTENCES = ["The machine is overheating.", "The engine runs too hot.", "She bakes a lemon cake."]


def embed(directory, sentences):
    """BERT's forward pass with mean pooling, as in sentence-transformers. It spares the installation of torch."""
    config = AutoConfig.from_pretrained(directory)
    tokenizer = AutoTokenizer.from_pretrained(directory)
    weights = load_file(Path(directory, "model.safetensors"))

    def dense(x, name):
        return x @ weights[f"{name}.weight"].T + weights[f"{name}.bias"]

    def norm(x, name):
        x = (x - x.mean(-1, keepdims=True)) / np.sqrt(x.var(-1, keepdims=True) + config.layer_norm_eps)
        return x * weights[f"{name}.LayerNorm.weight"] + weights[f"{name}.LayerNorm.bias"]

    def attend(x, name):
        shape = (len(x), config.num_attention_heads, -1)
        query, key, value = (dense(x, f"{name}.{it}").reshape(shape).swapaxes(0, 1) for it in ["query", "key", "value"])
        scores = query @ key.swapaxes(1, 2) / math.sqrt(query.shape[-1])
        scores = np.exp(scores - scores.max(-1, keepdims=True))
        return (scores / scores.sum(-1, keepdims=True) @ value).swapaxes(0, 1).reshape(x.shape)

    def forward(ids):
        rows = {"word": ids, "position": slice(len(ids)), "token_type": 0}
        x = norm(sum(weights[f"embeddings.{kind}_embeddings.weight"][at] for kind, at in rows.items()), "embeddings")
        for layer in (f"encoder.layer.{number}" for number in range(config.num_hidden_layers)):
            attended = dense(attend(x, f"{layer}.attention.self"), f"{layer}.attention.output.dense")
            x = norm(x + attended, f"{layer}.attention.output")

            wide = dense(x, f"{layer}.intermediate.dense")
            gelu = wide * (1 + np.vectorize(math.erf)(wide / math.sqrt(2))) / 2
            x = norm(x + dense(gelu, f"{layer}.output.dense"), f"{layer}.output")
        return x.mean(0) / np.linalg.norm(x.mean(0))

    return np.array([forward(ids) for ids in tokenizer(sentences)["input_ids"]])


def test_the_edge_gives_the_same_embedding(tmp_path, monkeypatch):
    original = snapshot_download(MODEL, allow_patterns=FILES, local_dir=tmp_path / "original", token=False)
    expected = embed(original, SENTENCES)
    assert expected[0] @ expected[1] > 0.5 > expected[0] @ expected[2]

    edge = {"WEFT_CONNECT": os.environ["EDGE_CONNECT"], "WEFT_CREDENTIAL": os.environ["EDGE_CREDENTIAL"]}
    weft("volume", "create", "models")
    weft("model", "publish", original, f"/models/{MODEL}", "--alias", "champion")
    Path("cloud.site").write_text(weft("site", "trust", "export"))
    Path("edge.site").write_text(weft("site", "trust", "export", env={**os.environ, **edge}))
    weft("site", "trust", "import", "edge.site", "--as", "edge")

    for name, value in edge.items():
        monkeypatch.setenv(name, value)
    weft("site", "trust", "import", "cloud.site", "--as", "cloud", "--none")
    weft("mirror", "create", "--from", "cloud:models", "--to", "models", "--continuous", "--wait")
    os.kill(int(os.environ["CLOUD_PID"]), signal.SIGKILL)

    key = new_key()
    with Gateway() as gateway:
        hub = {"endpoint": f"{gateway.url}/hub", "token": f"{key['access_key']}:{key['secret_key']}"}
        loaded = snapshot_download(MODEL, revision="champion", cache_dir=tmp_path / "edge", **hub)
    assert np.array_equal(embed(loaded, SENTENCES), expected)
