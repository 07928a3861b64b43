"""How a machine gets into a run: finding it, invite codes, knocking and admission.

The owner signs an invitation. An invite code carries it as a voucher, and the joiner turns it into
a ticket, which binds it to the joiner's own key. A knock asks the owner for an invitation, without
an invite code.
"""
