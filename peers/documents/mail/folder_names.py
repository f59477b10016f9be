"""The names that mail programs and providers give to their special folders, separated by commas."""
# ruff: noqa: RUF001 - the letters of other scripts are meant

TRASH_NAMES = """
    trash, bin, deleted, deleted items, deleted messages, deleted mail, recoverable items, wastebasket,
    papierkorb, gelöscht, gelöschte elemente, gelöschte objekte, corbeille, éléments supprimés,
    messages supprimés, papelera, elementos eliminados, cestino, posta eliminata, lixeira, lixo, reciclagem,
    itens excluídos, itens eliminados, prullenbak, prullenmand, verwijderde items, papperskorg, papperskorgen,
    borttaget, borttagna objekt, papirkurv, papirkurven, slettet post, slettede elementer, roskakori, poistetut,
    kosz, elementy usunięte, koš, kôš, odstraněná pošta, kuka, törölt elemek, coș de gunoi, coş de gunoi,
    elemente șterse, smeće, otpad, smeti, paperera, prügikast, šiukšliadėžė, miskaste, çöp kutusu,
    silinmiş öğeler, κάδος, κάδος απορριμμάτων, διαγραμμένα, корзина, удаленные, удалённые, кошик, видалені,
    кошче, отпад, אשפה, פריטים שנמחקו, المهملات, سلة المهملات, العناصر المحذوفة, حذف\u200cشده\u200cها, سطل زباله,
    ट्रैश, ট্র্যাশ, ถังขยะ, thùng rác, sampah, tong sampah, ゴミ箱, ごみ箱, 削除済みアイテム, 已删除, 已删除邮件,
    回收站, 废纸篓, 垃圾桶, 刪除的郵件, 휴지통, 지운 편지함
"""
SPAM_NAMES = """
    spam, junk, junk mail, junk email, junk e mail, bulk mail, spamverdacht, unerwünscht, pourriel, pourriels,
    indésirables, courrier indésirable, correo no deseado, no deseado, posta indesiderata, indesiderata,
    lixo eletrônico, lixo eletrónico, ongewenste e mail, ongewenst, skräppost, uønsket post, uønsket mail,
    søppelpost, roskaposti, wiadomości śmieci, niechciane, nevyžádaná pošta, levélszemét, neželjena pošta,
    vsiljena pošta, correu brossa, rämpspost, šlamštas, mēstules, gereksiz, istenmeyen, ανεπιθύμητα, спам,
    нежелательная почта, ספאם, דואר זבל, الرسائل غير المرغوب فيها, هرزنامه, स्पैम, স্প্যাম, สแปม, จดหมายขยะ,
    thư rác, 迷惑メール, 垃圾邮件, 垃圾箱, 垃圾郵件, 스팸, 스팸함, 스팸편지함, 정크 메일
"""
DRAFT_NAMES = """
    unsent, unsent messages,
    draft, drafts, postponed, postponed msgs, entwurf, entwürfe, brouillon, brouillons, borrador, borradores,
    bozza, bozze, rascunho, rascunhos, concepten, utkast, kladder, luonnokset, wersje robocze, kopie robocze,
    koncepty, piszkozatok, ciorne, esborranys, taslaklar, πρόχειρα, черновик, черновики, чернетки, чернови,
    טיוטות, المسودات, مسودات, ड्राफ़्ट, ร่างจดหมาย, thư nháp, draf, 下書き, 草稿, 草稿箱, 임시보관함,
    임시 보관함
"""
