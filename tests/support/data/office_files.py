"""PDF and Word files for tests, written by pypdf and python-docx."""

import zipfile
from pathlib import Path

import docx
import pypdf
from pypdf.generic import ContentStream, DictionaryObject, NameObject


def write_pdf(path: Path, *pages: str, password: str | None = None) -> Path:
    """Write a PDF with one line of text a page; an empty page has only a drawing, like a scan."""
    writer = pypdf.PdfWriter()
    keys = {"/Type": "/Font", "/Subtype": "/Type1", "/BaseFont": "/Helvetica"}
    font = DictionaryObject({NameObject(key): NameObject(value) for key, value in keys.items()})
    fonts = DictionaryObject({NameObject("/F1"): font})
    for text in pages:
        page, content = writer.add_blank_page(600, 800), ContentStream(None, None)
        drawn = f"BT /F1 12 Tf 50 700 Td ({text}) Tj ET" if text else "0 0 9 9 re f"
        content.set_data(drawn.encode())
        page[NameObject("/Resources")] = DictionaryObject({NameObject("/Font"): fonts})
        page.replace_contents(content)
    if password is not None:
        writer.encrypt(password, owner_password="owner", algorithm="AES-128")
    writer.write(path)
    return path


def write_docx(path: Path, paragraph: str, cell: str) -> Path:
    document = docx.Document()
    document.add_paragraph(paragraph)
    document.add_table(1, 1).cell(0, 0).text = cell
    document.save(str(path))
    return path


def write_zip_bomb(path: Path, mebibytes: int, compression: int = zipfile.ZIP_DEFLATED) -> Path:
    """Write a Word file with a further XML part of this size, which compresses to almost none."""
    with (
        zipfile.ZipFile(write_docx(path, "a", "b"), "a", compression, compresslevel=1) as archive,
        archive.open("word/more.xml", "w") as member,
    ):
        for _ in range(mebibytes):
            member.write(b" " * (1 << 20))
    return path
