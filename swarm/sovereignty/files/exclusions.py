"""Applies the `exclude` patterns of a policy's data sets, and warns of those that take nothing out.

Such a pattern is probably mistyped or in the wrong data set, so text that its author meant to keep back is trained on.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from swarm.sovereignty.files.data_folder import DataFile
from swarm.sovereignty.files.formats import FileKind, pattern_for
from swarm.sovereignty.files.patterns import MAX_HINTS, DatasetPattern, ExclusionMatcher, PatternMatches
from swarm.sovereignty.policy import Policy

_MAIL_EXCLUSION = re.compile(r"(?s)(?P<pattern>.+)#(?P<number>[0-9]{1,15})")


class Exclusions:
    """The files and mails that each data set excludes. Data sets are identified by their indices in the policy."""

    def __init__(self, policy: Policy, files: Sequence[DataFile]) -> None:
        self._policy = policy
        self._names_by_pattern: dict[DatasetPattern, set[str]] = {}
        """The files that each pattern matches, including the mailboxes of which it names a mail."""
        self._patterns_by_name = defaultdict[str, set[DatasetPattern]](set)
        """The patterns that exclude each file as a whole."""
        self._mails = defaultdict[tuple[int, str], set[int]](set)

        has_exclusions = any(dataset.exclude for dataset in policy.datasets)
        self._matcher = ExclusionMatcher([file.name for file in files] if has_exclusions else [])
        self._mailboxes = {file.name for file in files if file.format and file.format.kind is FileKind.MAILBOX}
        for index, dataset in enumerate(policy.datasets):
            for text in dataset.exclude:
                self._add(DatasetPattern(index, text))

    def _add(self, pattern: DatasetPattern) -> None:
        names = self._matcher.match(pattern.text)
        for name in names:
            self._patterns_by_name[name].add(pattern)

        if mail := _MAIL_EXCLUSION.fullmatch(pattern.text):
            for mailbox in self._matcher.match(mail["pattern"]) & self._mailboxes:
                ending = pattern_for(mailbox).removeprefix("**/*")
                if mail["pattern"].lower().endswith(ending):  # and so names no folder
                    self._mails[pattern.dataset, mailbox].add(int(mail["number"]))
                    names.add(mailbox)
        self._names_by_pattern[pattern] = names

    def datasets_excluding(self, name: str) -> set[int]:
        """Return the data sets that exclude a file as a whole."""
        return {pattern.dataset for pattern in self._patterns_by_name.get(name, ())}

    def mails(self, dataset: int, mailbox: str) -> tuple[int, ...]:
        """Return the numbers of the mails that a data set excludes from a mailbox, in ascending order."""
        return tuple(sorted(self._mails.get((dataset, mailbox), ())))

    def warnings(self, matches: PatternMatches, trained: Mapping[str, int]) -> list[str]:
        """Return a sentence for each of the first few patterns that probably miss what they were meant for.

        Args:
            matches: What the data sets' `files` match.
            trained: The data set of each file that may be trained on.
        """
        mistakes = list(self._find_mistakes(matches, trained))
        warnings: list[str] = []
        for pattern, name in mistakes[:MAX_HINTS]:
            subject = f"{pattern.text!r} in the `exclude` of {self._policy.datasets[pattern.dataset].name}"
            if name is None:
                warnings.append(f"warning: {subject} matches no data file{self._matcher.suggest_fix(pattern.text)}")
            else:
                owner = self._policy.datasets[trained[name]].name
                warnings.append(f"warning: {subject} has no effect, because {name} belongs to {owner}")
        if len(mistakes) > MAX_HINTS:
            warnings.append(f"warning: {len(mistakes) - MAX_HINTS} more patterns in `exclude` have no effect")
        return warnings

    def _find_mistakes(
        self, matches: PatternMatches, trained: Mapping[str, int]
    ) -> Iterator[tuple[DatasetPattern, str | None]]:
        """Yield each pattern without effect, with a file that is trained on in spite of it, or None if none matches."""
        for pattern, names in self._names_by_pattern.items():
            if not names:
                yield pattern, None
            elif not any(self._takes_out(pattern, name, matches) for name in names):
                still_trained = names & trained.keys()
                if still_trained:
                    yield pattern, min(still_trained)

    def _takes_out(self, pattern: DatasetPattern, name: str, matches: PatternMatches) -> bool:
        """Return whether a file that a pattern matches would be in the pattern's data set without it."""
        is_covered = any(covering.dataset == pattern.dataset for covering in matches.matching[name])
        others = self._patterns_by_name.get(name, set()) - {pattern}
        return is_covered and all(other.dataset != pattern.dataset for other in others)
