"""The languages of the generated documents, each with a list of words, a font and the encoding of its older mail.

The words include what is hard to extract: ligatures, conjuncts, vowel signs that are drawn before their consonant,
combining marks, and characters that only the wider form of an encoding has. A "|" marks a place for a hyphen.
"""

# ruff: noqa: RUF001

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Language:
    code: str
    """The language tag, such as "en-GB"."""
    name: str
    script: str
    words: str
    font: str
    charset: str = "utf-8"
    """The label that mail programs write."""
    codec: str = "utf-8"
    """Python's name for the encoding that they really use under that label."""
    full_stop: str = "."
    comma: str = ","
    is_right_to_left: bool = False
    has_spaces: bool = True


READINGS = {"図書館": "としょかん", "港": "みなと"}
"""Japanese words that get their pronunciation printed above them."""

LANGUAGES = (
    Language(
        code="en-GB",
        name="English",
        script="Latin",
        font="Noto Serif",
        charset="iso-8859-1",
        codec="cp1252",
        words="""the a of and in for with every ferry river town water report bridge school winter leaves opens
        measures keeps first field flood of|fi|cial ef|fi|cient traf|fic na|tion|al sta|tis|tics com|mit|tee
        ad|min|is|tra|tion re|spon|si|bil|i|ty en|vi|ron|ment lab|o|ra|to|ry in|for|ma|tion rec|om|men|da|tion
        well-known long-term mayor’s café har|bour li|brary agree|ment af|ter|wards""",
    ),
    Language(
        code="de-DE",
        name="German",
        script="Latin",
        font="Noto Sans",
        charset="iso-8859-15",
        codec="iso8859-15",
        words="""der die das und mit für über jede Fähre Fluss Stadt Wasser Brücke Schule Straße öffnet prüft misst
        hält groß früh Pflicht Auf|la|ge Ver|wal|tung Ge|neh|mi|gung Un|ter|su|chung Trink|was|ser|ver|ord|nung
        Zu|stän|dig|keit Öf|fent|lich|keit Maß|nah|me Bi|blio|thek ver|öf|fent|licht an|schlie|ßend E-Mail
        Nord-Süd-Achse Ge|mein|de Emp|feh|lung Be|richt""",
    ),
    Language(
        code="ru-RU",
        name="Russian",
        script="Cyrillic",
        font="Noto Serif",
        charset="koi8-r",
        codec="koi8-r",
        words="""и в на для каждый паром река город вода отчёт мост школа зимой утром новый район объём съезд
        от|кры|ва|ет из|ме|ря|ет биб|лио|те|ка управ|ле|ние ис|сле|до|ва|ние от|вет|ствен|ность ла|бо|ра|то|рия
        го|су|дар|ствен|ный ре|ко|мен|да|ция со|гла|ше|ние ко|мис|сия из-за северо-запад Москва жи|те|ли""",
    ),
    Language(
        code="el-GR",
        name="Greek",
        script="Greek",
        font="Noto Sans",
        charset="iso-8859-7",
        codec="iso8859-7",
        words="""και το η της για με κάθε πλοίο ποτάμι πόλη νερό έκθεση γέφυρα σχολείο πρωί νέος δήμος προϊόν Αθήνα
        ανοί|γει με|τρά|ει βι|βλιο|θή|κη δι|οί|κη|ση πε|ρι|βάλ|λον ερ|γα|στή|ριο επι|τρο|πή συμ|φω|νία
        πλη|ρο|φο|ρί|ες στα|τι|στι|κή κά|τοι|κοι χει|μώ|νας λι|μά|νι""",
    ),
    Language(
        code="he-IL",
        name="Hebrew",
        script="Hebrew",
        font="Noto Sans Hebrew",
        charset="iso-8859-8-i",
        codec="iso8859-8",
        is_right_to_left=True,
        words="""של את על עם כל מעבורת נהר עיר מים דוח גשר בית ספר חורף בוקר חדש פותח מודד שומר ספרייה הנהלה
        מחקר אחריות מעבדה ממשלה המלצה הסכם ועדה תושבים נמל ירושלים דרך כסף ארץ זמן""",
    ),
    Language(
        code="ar-EG",
        name="Arabic",
        script="Arabic",
        font="Noto Naskh Arabic",
        charset="windows-1256",
        codec="cp1256",
        comma="،",
        is_right_to_left=True,
        words="""في من على مع كل لا سفينة نهر مدينة ماء تقرير جسر مدرسة شتاء صباح جديد يفتح يقيس يحفظ مكتبة الإدارة
        بحث مسؤولية مختبر الحكومة توصية اتفاق لجنة السكان ميناء السلام خلال الأول معلومات أيضاً""",
    ),
    Language(
        code="hi-IN",
        name="Hindi",
        script="Devanagari",
        font="Noto Sans Devanagari",
        full_stop="।",
        words="""और में के लिए हर नाव नदी शहर पानी रिपोर्ट पुल विद्यालय सर्दी सुबह नया खोलता मापता है पुस्तकालय प्रशासन
        अनुसंधान ज़िम्मेदारी प्रयोगशाला सरकार सिफ़ारिश समझौता समिति निवासी बंदरगाह क्षेत्र किताब शिक्षा कार्य स्थिति राष्ट्रीय""",
    ),
    Language(
        code="ta-IN",
        name="Tamil",
        script="Tamil",
        font="Noto Sans Tamil",
        words="""மற்றும் ஒரு இந்த ஒவ்வொரு படகு ஆறு நகரம் தண்ணீர் அறிக்கை பாலம் பள்ளி காலை புதிய திறக்கிறது நூலகம்
        நிர்வாகம் ஆய்வு பொறுப்பு அரசு பரிந்துரை ஒப்பந்தம் குழு மக்கள் துறைமுகம் கோயில் மொழி தேசிய வேலை பெயர் சென்னை""",
    ),
    Language(
        code="th-TH",
        name="Thai",
        script="Thai",
        font="Noto Sans Thai",
        charset="windows-874",
        codec="cp874",
        full_stop=" ",
        comma=" ",
        has_spaces=False,
        words="""และ ใน ของ สำหรับ ทุก เรือ แม่น้ำ เมือง น้ำ รายงาน สะพาน โรงเรียน ฤดูหนาว ตอนเช้า ใหม่ เปิด วัด เก็บ ห้องสมุด
        การบริหาร วิจัย ความรับผิดชอบ รัฐบาล คำแนะนำ ข้อตกลง คณะกรรมการ ประชาชน ท่าเรือ ที่ ผู้ใหญ่ ป่า ทำงาน""",
    ),
    Language(
        code="zh-CN",
        name="Chinese",
        script="Han",
        font="Noto Sans CJK SC",
        charset="gb2312",
        codec="gbk",
        full_stop="。",
        comma="，",
        has_spaces=False,
        words="""的 和 在 为 每个 渡轮 河流 城市 水 报告 桥梁 学校 冬天 早上 新 开放 测量 保存 图书馆 管理 研究 责任
        实验室 政府 建议 协议 委员会 居民 港口 一 人 大 日 月 山 文 方 长 门 车 镕""",
    ),
    Language(
        code="ja-JP",
        name="Japanese",
        script="Japanese",
        font="Noto Serif CJK JP",
        charset="iso-2022-jp",
        codec="iso2022_jp",
        full_stop="。",
        comma="、",
        has_spaces=False,
        words="""の は を に と が すべて フェリー 川 町 水 報告 橋 学校 冬 朝 新しい 開く 測る 守る 図書館 管理 研究
        責任 実験室 政府 提案 協定 委員会 住民 港 データ パン 一 人 日 月 山 です""",
    ),
    Language(
        code="ko-KR",
        name="Korean",
        script="Hangul",
        font="Noto Sans CJK KR",
        charset="ks_c_5601-1987",
        codec="cp949",
        words="""그리고 모든 이 그 여객선은 강을 도시의 물 보고서를 다리 학교에서 겨울 아침에 새로운 엽니다 측정합니다
        지킵니다 도서관 행정 연구 책임을 실험실 정부는 권고 협정 위원회가 주민 항구 서울 똠양꿍 정보""",
    ),
)
