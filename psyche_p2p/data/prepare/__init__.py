"""Dataset preparation: documents and chats are tokenized and written as token files."""
