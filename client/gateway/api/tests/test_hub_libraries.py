"""transformers, datasets and pandas, with nothing but `HF_ENDPOINT` and `HF_TOKEN`.

The libraries read the endpoint when they are imported, so each test imports them itself.
"""

import os

import pytest
from conftest import weft

ROWS = {"celsius": list(range(1000)), "note": [f"reading {number}" for number in range(1000)]}


@pytest.fixture(scope="module", autouse=True)
def environment(gateway, key):
    os.environ.update(HF_ENDPOINT=f"{gateway.url}/hub", HF_TOKEN=f"{key['access_key']}:{key['secret_key']}")
    import datasets
    import huggingface_hub

    assert huggingface_hub.constants.ENDPOINT == os.environ["HF_ENDPOINT"]
    datasets.config.USE_PARQUET_EXPORT = False


def test_a_configuration_and_a_tokenizer_are_pushed_and_loaded(tmp_path):
    from transformers import AutoConfig, AutoTokenizer, BertConfig, BertTokenizer

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "warp", "weft"]
    BertConfig(num_hidden_layers=2).push_to_hub("team/bert")
    (tmp_path / "vocab.txt").write_text("\n".join(words))
    BertTokenizer.from_pretrained(tmp_path).push_to_hub("team/bert")
    weft("model", "alias", "/models/team/bert", "champion", "latest")
    BertConfig(num_hidden_layers=3).push_to_hub("team/bert")

    assert AutoConfig.from_pretrained("team/bert").num_hidden_layers == 3
    assert AutoConfig.from_pretrained("team/bert", revision="champion").num_hidden_layers == 2
    assert AutoTokenizer.from_pretrained("team/bert")("weft and warp")["input_ids"] == [2, 6, 1, 5, 3]


def test_a_dataset_is_pushed_loaded_and_streamed():
    from datasets import Dataset, DatasetDict, load_dataset

    rows = Dataset.from_dict(ROWS)
    DatasetDict(train=rows, test=rows.select(range(10))).push_to_hub(
        "team/readings", num_shards={"train": 3, "test": 1}
    )
    weft("dataset", "alias", "/datasets/team/readings", "full", "latest")
    rows.select(range(5)).push_to_hub("team/readings", split="train")

    assert load_dataset("team/readings").num_rows == {"train": 5, "test": 10}
    assert load_dataset("team/readings", revision="full", split="train").to_dict() == ROWS
    assert list(load_dataset("team/readings", revision="full", split="train", streaming=True)) == rows.to_list()


def test_a_published_dataset_is_read_by_datasets_and_pandas(tmp_path):
    import pandas as pd
    from datasets import load_dataset

    frame = pd.DataFrame(ROWS)
    frame.to_csv(tmp_path / "train.csv", index=False)
    weft("dataset", "publish", tmp_path, "/datasets/team/plain")

    assert load_dataset("team/plain", split="train").to_dict() == ROWS
    assert list(load_dataset("team/plain", split="train", streaming=True)) == frame.to_dict("records")

    frame.to_parquet("hf://datasets/team/plain/rows.parquet")
    assert pd.read_parquet("hf://datasets/team/plain/rows.parquet").equals(frame)
    assert pd.read_csv("hf://datasets/team/plain@1/train.csv").equals(frame)
