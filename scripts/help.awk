# Prints the groups (`##@ title`) and the targets (`name: ## text`) of a Makefile.
/^##@ / { printf "%s%s\n", groups++ ? "\n" : "", substr($0, 5) }
/^[a-z-]+:.*## / { printf "  %-26s%s\n", substr($0, 1, index($0, ":") - 1), substr($0, index($0, "## ") + 3) }
