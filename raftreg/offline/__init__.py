"""Operations on the directories of stopped peers: initialisation, voter changes, recovery, rejoining and checks."""
