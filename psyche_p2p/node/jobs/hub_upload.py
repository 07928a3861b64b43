"""Upload a checkpoint to the Hugging Face Hub: `python -m ... DIRECTORY REPO MESSAGE`.

This is a separate process so that a slow or broken hub blocks nothing and the upload can be killed.
It prints the commit id; on failure the last line of stderr gives the cause. huggingface_hub finds
the token (HF_TOKEN, or `hf auth login`) and the endpoint (HF_ENDPOINT).
"""

import sys

from huggingface_hub import HfApi


def main(folder: str, repo: str, message: str) -> int:
    """Commit the directory to the repository's main branch, and return the exit code."""
    api = HfApi()
    # publishing the model is left to its owner
    api.create_repo(repo, private=True, exist_ok=True)
    done = api.upload_folder(repo_id=repo, folder_path=folder, commit_message=message)
    sys.stdout.write(f"{done.oid}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:4]))
