# The live settings that are kept in Git. See "Deploy a change" in README.md.
discount: 10
report_minutes: 30
