"""How a machine gets into a run: finding it, invite codes, knocking and admission."""
