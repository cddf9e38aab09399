//! Escapes text before it reaches a terminal. Names, keys and messages from users and servers must not move the cursor,
//! change colours, forge lines or reverse the direction of the text.

/// Returns true for control characters, line separators and direction overrides.
fn is_unsafe_for_terminal(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape_unsafe_characters(text: &str, escape: fn(char) -> String) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe_for_terminal(c) {
            escaped.push_str(&escape(c))
        } else {
            escaped.push(c)
        }
    }
    escaped
}

/// Escapes text that must stay within one line or table cell.
pub fn escape_inline(text: &str) -> String {
    escape_unsafe_characters(text, |c| c.escape_default().to_string())
}

/// Escapes the whole output of a command, except its line ends and tabs. JSON keeps its meaning.
pub fn escape_output(text: &str) -> String {
    escape_unsafe_characters(text, |c| match c {
        '\n' | '\t' => c.to_string(),
        _ => format!("\\u{:04x}", u32::from(c)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "é\u{1b}[2J\n\u{9b}\u{202e}";

    #[test]
    fn inline_escaping_replaces_newlines_and_control_characters() {
        assert_eq!(escape_inline(TEXT), r"é\u{1b}[2J\n\u{9b}\u{202e}");
    }

    #[test]
    fn escaping_preserves_json_value() {
        let escaped = escape_output(&serde_json::to_string(TEXT).unwrap());
        assert!(!escaped.contains(is_unsafe_for_terminal), "{escaped:?}");
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), TEXT);
    }
}
